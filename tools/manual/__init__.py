"""Builds the manual as a site: `tools/dev docs`."""

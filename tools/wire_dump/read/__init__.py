"""Reads any supported input format as a sequence of events."""

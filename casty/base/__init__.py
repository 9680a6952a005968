"""Utilities shared by all layers: argument validation, containers, logging and operating system access."""

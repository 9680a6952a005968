"""Filtering and redaction of an input's events."""

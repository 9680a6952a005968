"""Continuous backup to a directory or to object storage, and restore to a point in time."""

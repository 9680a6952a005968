"""Writes the log and snapshots to storage without blocking the event loop, and restores them from a backup."""

"""Checks that the running code can read the stored data, and migrates that data to the current schema."""

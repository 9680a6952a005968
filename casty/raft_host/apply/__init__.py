"""Applies committed entries to the store and to the user's apply callback, and takes snapshots of both."""

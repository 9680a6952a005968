"""Calls that any node makes to the leader, such as requests for a read index, and forwarded commands."""

"""Actors on other nodes: messages, lookups, watches, groups and spawning. Knows no Raft."""

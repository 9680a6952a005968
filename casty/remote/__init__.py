"""Messaging, lookups, watches and groups for actors on other nodes. Independent of Raft."""

"""Messaging, lookups and watches for actors on other nodes. Independent of Raft."""

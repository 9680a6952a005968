"""Durable storage for one Raft server: `FileStorage` in a directory, `MemoryStorage` for nodes without one."""

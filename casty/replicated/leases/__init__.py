"""Leases: the built-in actor that grants them, their expiry on the leader, and the client that renews them."""

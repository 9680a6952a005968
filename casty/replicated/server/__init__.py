"""Wires the other packages together on a member, dispatches incoming requests, and serves reads."""

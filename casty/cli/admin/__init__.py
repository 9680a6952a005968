"""Operator commands for inspecting, reconfiguring, repairing and backing up a cluster."""

"""Conformance cases for how log entries are sent, stored and committed.

They form the group `replication`, whose ids start with R.
"""

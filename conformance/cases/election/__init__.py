"""Conformance cases for Raft's leader election: candidates, voters and timeouts.

They form the group `election`, whose ids start with E.
"""

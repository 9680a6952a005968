"""Conformance cases for compacting the log, and for sending and installing snapshots.

They form the group `snapshot`, whose ids start with S.
"""

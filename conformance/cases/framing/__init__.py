"""Conformance cases for how a node parses valid and malformed frames.

They form the group `framing`, whose ids start with F.
"""

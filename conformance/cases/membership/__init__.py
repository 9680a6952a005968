"""Conformance cases for adding and removing servers, and for leadership transfer.

They form the group `membership`, whose ids start with J.
"""

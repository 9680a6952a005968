"""Conformance cases for what a node keeps across crashes, power cuts and disk faults.

They form the group `persistence`, whose ids start with P.
"""

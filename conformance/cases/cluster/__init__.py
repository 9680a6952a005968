"""Conformance cases for live clusters under crashes, partitions and other faults.

They form the group `cluster`, whose ids start with C.
"""

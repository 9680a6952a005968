"""Conformance cases for surviving corrupted frames, hostile peers and floods.

They form the group `robustness`, whose ids start with X.
"""

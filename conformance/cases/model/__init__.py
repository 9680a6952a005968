"""Conformance cases for random scenarios, which are checked against a model of the spec.

They form the group `model`, whose ids start with Z.
"""

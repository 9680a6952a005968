"""Conformance cases for any replicated store, which is tested as a black box.

They form the group `store`, whose ids start with V.
"""

"""Conformance cases for the test actors, such as `$kv`, and for the store format.

They form the group `services`, whose ids start with K.
"""

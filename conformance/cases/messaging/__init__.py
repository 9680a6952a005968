"""Conformance cases for sending messages to actors, and for finding and watching them.

They form the group `messaging`, whose ids start with M.
"""

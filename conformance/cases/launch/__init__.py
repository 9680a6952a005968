"""Conformance cases for a node's settings, startup, signals and exit status.

They form the group `launch`, whose ids start with L.
"""

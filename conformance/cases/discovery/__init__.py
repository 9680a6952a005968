"""Conformance cases for handshakes, finding peers and forming a cluster.

They form the group `discovery`, whose ids start with D.
"""

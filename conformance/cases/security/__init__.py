"""Conformance cases for TLS, and for what a malicious peer must be unable to do.

They form the group `security`, whose ids start with T.
"""

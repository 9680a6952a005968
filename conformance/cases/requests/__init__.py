"""Conformance cases for client requests: sessions, reads, leases, jobs and the change feed.

They form the group `requests`, whose ids start with Q.
"""

"""Deterministic simulation of Raft clusters, with virtual time, network faults and lossy disks.

A seed decides everything, so a failure is replayed by its seed alone: ``tools/simulate.py core N``.
"""

"""Stress tests that run real node processes. `python tools/stress --help` describes them."""

"""Stress tests of real nodes in processes. `python tools/stress --help` describes them."""

"""Pytest setup for the tests of the conformance suite."""

# This test runs a whole level, which needs the machine to itself. The step `javascript_node` names it.
collect_ignore = ["test_level_coverage.py"]

"""Tests that run a whole program: the linters, the conformance suite, the drills, and pytest elsewhere."""

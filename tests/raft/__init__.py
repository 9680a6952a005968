"""Unit tests of the Raft core. Each test's name states a claim, and its docstring cites the rules it checks."""

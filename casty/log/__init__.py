"""Runs the Raft core on a node, with its disk and its state machines. Knows no remote actors."""

"""Simulates whole nodes, as users run them, in one process and in virtual time. One seed replays one cluster.

`casty.testing` simulates the computers, the network and the faults. `cluster` runs nodes on them, `member` uses
a node, and `history` checks the results. `run` does all of this for one seed.
"""

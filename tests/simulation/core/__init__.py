"""Deterministic simulation of Raft clusters, with virtual time, network faults and lossy disks.

The seed determines the whole run, so ``tools/simulate.py core N`` replays a failure. Start reading at `run.py`,
which drives a `World` through the faults of a `Plan` and then checks that the cluster recovers.

Two terms recur. A cluster's *origin* is the list of servers that formed it, and identifies it across membership
changes. A *server* is a node id together with a storage id, so a node that loses its disk becomes a new server.
"""

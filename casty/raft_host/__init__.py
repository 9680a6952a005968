"""Runs the pure Raft core on a node, connecting it to the disk, the network and the state machines.

Callers can propose commands, apply them, take and restore snapshots, and obtain a read index. This package does
not interpret the commands. Each module or package imports only from the rows above it:

    loop, entries, notices  steps the core; the command format; log messages
    apply                   applies committed entries and takes snapshots
    disk                    writes the log and the snapshots
    members                 what this node knows about the other members
    proposals, readiness    appends commands; implements `wait_ready`
    host                    wires the above together
    calls                   calls from any node to the leader, and the comparison of apply errors
"""

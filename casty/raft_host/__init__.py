"""Runs the pure Raft core on a node, connecting it to the disk, the network and the state machines.

Callers can propose commands, apply them, take and restore snapshots, and obtain a read index. This package does
not interpret the commands. Each module or package imports only from the rows above it:

    loop, entries, notices  steps the core; the command format; log messages
    command_headers         the time, version and session before a command
    command_results         what a caller of `execute` learns
    apply                   applies committed entries and takes snapshots
    disk                    writes the log and the snapshots
    members                 what this node knows about the other members
    proposals, readiness    appends commands; implements `wait_ready`
    host                    wires the above together
    calls                   calls from any node to the leader, and the comparison of apply errors

A call of `execute` goes from `calls.command_client` to the leader's `calls.command_service`, which gives the
command a header and proposes it. On every member, `apply.sessions` ignores any copy that a retry has added, and
keeps the result. The leader answers once `calls.outcome_check` knows that a majority shares the outcome.
"""

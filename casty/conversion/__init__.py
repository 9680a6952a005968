"""Converts the data directories and backups of Casty 0.1 and 0.2, which have file formats 1 to 4.

Only `casty recover` and `casty restore` import this package. A node refuses such files, and names the command.

Formats 1 and 2 hold only the commands and the state of the apply callback. Formats 3 and 4 have several
*state machines*, and each command names the one that it is for:

    ""                     the apply callback
    $replicas              all replicated actors of format 4, as a map of bytes that the leader writes to
    $sessions              opens a session, which lets a retried command take effect only once
    $leases, $results      leases and divergence checks, which end with the old cluster
    any other name         a `StateMachine` of the application or, in format 3, an actor type

A conversion reads everything into memory before it writes anything, so a refusal has no effect:

    files      verifies the old files, and returns the snapshot and the log entries after it
    sessions   decides which commands in that log took effect
    machines   splits the snapshot and the log by state machine, and applies the writes of `$replicas`
    actors     translates actors, timers and messages into the keys of today's store
    handles    updates the timer handles inside their values
    result     combines all that into the snapshot and the log of a new cluster
"""

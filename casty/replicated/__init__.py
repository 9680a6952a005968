"""Replicated actors: the leader runs each message as a transaction, and Raft replicates the resulting writes.

Each package imports only from the rows above it:

    store                  the replicated key-value map and its key format
    api                    the classes that applications subclass
    protocol               request and reply formats
    client, scheduling     the calling side; time slices and request queues
    execution              runs one transaction
    leader                 the write path
    jobs, leases, changes  features built on transactions
    upgrades, admin        compatibility checks and migrations; operator actions
    indexes                builds, repairs and drops secondary indexes
    server                 request dispatch, reads and wiring

This is what happens during `await account.ask(Deposit(50))`:

1. `client.refs` encodes the message, and `client.session` gives it the session's next sequence number.
2. `client.route` finds the leader. `client.transport` sends the requests of one event loop iteration in a
   single frame, whose format is in `protocol.requests`.
3. On the leader, `server.dispatcher` adds the request to its caller's queue in `scheduling.request_queues`.
   `scheduling.scheduler` lets callers, timers and background work take turns.
4. `leader.client_writes` looks up the session. A duplicate gets the stored reply, and a request that can no
   longer be answered in time is shed.
5. `execution.executor` loads the actor from `store.pending`, which includes uncommitted writes, and calls
   `receive`. Nested asks join the same transaction. `execution.actor_state` decodes and saves only what the
   message uses. The result is a reply and a set of writes; nothing has changed yet, so a failure needs no
   rollback.
6. `leader.pipeline` checks the writes against the memory and disk quotas, and adds them to the pending state,
   where the next transaction sees them. The writes of one time slice become one log entry, called a batch.
7. `casty.raft_host` replicates the batch. After the commit, every member applies it to `store.state_machine`,
   without running any user code.
8. The pipeline releases the reply, and `protocol.replies` turns it into a return value or an exception.

If the leader fails at any point, the client resends the request to its successor. The session is written in
the same batch as the actor, so step 4 recognizes a message that has already taken effect.

A `Query` needs neither a session nor a log entry: `server.reads` waits for a read barrier, and then runs it
against the committed state. If it has read an actor with a due timer, `server.timer_waits` has the leader fire
that timer, and the query runs again.
"""

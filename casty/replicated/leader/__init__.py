"""The write path, which is active only while this member is the leader.

Client messages, timers and the outbox each run transactions against the pending state. The `pipeline` admits
their writes, appends them to the log in batches, and releases the replies once a batch is applied.
"""

"""The calling side of replicated actors, used by clients and nodes alike.

A reference (`refs`) encodes a call, the `session` numbers and retries it, the `route` finds the leader, and the
`transport` batches requests into frames.
"""

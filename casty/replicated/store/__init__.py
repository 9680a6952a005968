"""The replicated key-value map that holds all durable state, and the format of its keys.

Every member applies the same batches of writes to its `state_machine`. The leader also keeps a `pending` copy
that includes the writes that are not yet committed. Nothing in this package runs user code.
"""

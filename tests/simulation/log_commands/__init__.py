"""A property test of `execute`, `commands` and versions (spec EXECUTE-1 to EXECUTE-8).

Each seed runs a correct ledger on the log of a `casty.testing.Cluster`, with small limits. Members, a
non-member node and a client call it and watch it, through faults, overload, deploys and rollbacks.
`application` is the ledger, `callers` uses it, `run` disturbs it, and `checks` compares the history with a
model. `log_mistakes` covers callbacks that are wrong.
"""

"""The workload `upgrade`: a rolling upgrade and rollback between two versions of Casty."""

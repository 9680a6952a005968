"""A linearizability checker for histories of key-value operations.

An `Operation` is one request with its outcome. `check` decides whether some sequential order of the operations
explains all their results, and `timeline` and `page` draw a history. The clients that record histories are in
`conformance.harness.workload` and `conformance.store`.
"""

from conformance.history.checker import Result, Verdict, check
from conformance.history.operation import Operation, read_history, write_history

__all__ = ["Operation", "Result", "Verdict", "check", "read_history", "write_history"]

"""Linearizability of `$kv`: records what clients did and checks whether some order explains all answers.

`Operation` is one request with its outcome, `Client` and `run_workload` send requests to real nodes, `check`
checks the history, and `timeline` draws it. Nothing here imports pytest."""

from __future__ import annotations

from conformance.history.checker import Result, Verdict, check
from conformance.history.operation import Operation, read_history, write_history

__all__ = ["Operation", "Result", "Verdict", "check", "read_history", "write_history"]

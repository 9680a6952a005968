"""`History`, what the clients in all nodes of `tools/churn.py` did."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path

from churn_clients import id_of
from churn_journals import Lines

from conformance.history import Result, check
from conformance.history.operation import Operation, from_line
from conformance.history.timeline import text


class History:
    """The operations of all clients, from the files that these write."""

    def __init__(self, folder: Path) -> None:
        self.faults: list[str] = []
        """Errors that must not occur."""
        self._lines = Lines(folder, "*.history")
        self._operations: dict[str, Operation] = {}
        self._ended: list[Operation] = []
        self._latest: dict[int, float] = {}

    def read(self) -> None:
        """Reads what is new. The second line of an operation replaces the first."""
        for _, line in self._lines.read():
            operation = from_line(line)
            has_ended = self._operations.get(id_of(operation)) is not None
            self._operations[id_of(operation)] = operation
            if has_ended:
                self._ended.append(operation)
            if operation.outcome == "ok":
                self._latest[operation.client] = operation.called
            elif operation.value is not None:
                self.faults.append(f"{operation} {operation.value}")

    def latest(self, client: int) -> float:
        """When this client called its last successful operation; 0.0 before the first."""
        return self._latest.get(client, 0.0)

    def take_ended(self) -> list[Operation]:
        """The operations that have ended since the last call."""
        self.read()
        ended, self._ended = self._ended, []
        return ended

    def violation(self, seconds: float) -> str | None:
        """Draws the few operations that no order explains. None if the history is linearizable."""
        self.read()
        verdict = check(self._operations.values(), seconds=seconds)
        if verdict.result is Result.LINEARIZABLE:
            return None
        return text(verdict.operations, verdict=verdict)


def summary(operations: Iterable[Operation]) -> str:
    """How many there are, by outcome."""
    counts = Counter(operation.outcome for operation in operations)
    return f"{counts['ok']:,} operations, {counts['failed']} failed, {counts['unknown']} uncertain"


def longest_pause(operations: Iterable[Operation], since: float) -> float:
    """The longest time without a successful operation, in seconds."""
    times = (operation.returned or 0.0 for operation in operations if operation.outcome == "ok")
    return max(
        (late - early for early, late in pairwise(sorted([since, *times])) if early >= since), default=0.0
    )

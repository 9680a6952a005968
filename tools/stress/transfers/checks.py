"""Checks of the files that the nodes write: `Journals` for apply callbacks, and `History` for clients."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from conformance.history import Result, check
from conformance.history.operation import Operation, from_line
from conformance.history.timeline import text
from stress.transfers.node import id_of

GROWTH_BYTES_MAX: Final = 16 << 20
GROWTH_TASKS_MAX: Final = 100
"""How much a node's memory and task count may rise without counting as a leak. Both vary with the faults."""

_SUSPICION: Final = re.compile(r" lost node n\d| node n\d has been silent|(stepping down|leading) in term")


class Lines:
    """An incremental reader of the files in a folder that match a glob pattern."""

    def __init__(self, folder: Path, pattern: str) -> None:
        self._folder = folder
        self._pattern = pattern
        self._offsets: dict[Path, int] = {}
        """The number of bytes already read from each file."""

    def read(self) -> Iterator[tuple[str, str]]:
        """Yield the file name and text of each line that was added since the last call.

        An incomplete last line, which a killed process may leave, is omitted.
        """
        for path in sorted(self._folder.glob(self._pattern)):
            offset = self._offsets.get(path, 0)
            with path.open("rb") as file:
                file.seek(offset)
                data = file.read()
            end = data.rfind(b"\n") + 1
            self._offsets[path] = offset + end
            for line in data[:end].decode().splitlines():
                yield path.name, line


class Journals:
    """The merged journals of all node processes, which list the commands that each apply callback received.

    `violations` describes safety failures: two journals with different commands or checksums at one sequence
    number, or a command that was applied twice.
    """

    def __init__(self, folder: Path) -> None:
        self.violations: list[str] = []
        self._lines = Lines(folder, "*.journal")
        self._acknowledged = Lines(folder, "*.acknowledged")
        self._checksums: dict[int, int] = {}
        """The running checksum of the commands at each sequence number."""
        self._commands: dict[int, str] = {}
        self._numbers: dict[str, int] = {}

    @property
    def count(self) -> int:
        """The highest number of commands that any node has applied."""
        return max(self._checksums, default=0)

    def take_acknowledged(self) -> list[str]:
        """Return the commands that were acknowledged since the last call."""
        return [command for _, command in self._acknowledged.read()]

    def read(self) -> None:
        """Read and check the journal lines that were added since the last call."""
        for name, line in self._lines.read():
            number, checksum, command = line.split(" ")
            self._add(name, int(number), int(checksum), command)

    def missing(self, commands: Iterable[str]) -> list[str]:
        """Return the given commands that no node has applied yet."""
        self.read()
        return [command for command in commands if command not in self._numbers]

    def _add(self, name: str, number: int, checksum: int, command: str) -> None:
        if command != "restored":
            known = self._commands.setdefault(number, command)
            if known != command:
                self.violations.append(f"{name} has {command} as command {number}, others have {known}")
            if self._numbers.setdefault(command, number) != number:
                self.violations.append(
                    f"{command} was applied as commands {self._numbers[command]} and {number}"
                )
        if self._checksums.setdefault(number, checksum) != checksum:
            self.violations.append(f"{name} differs from other journals at or before command {number}")


class History:
    """The key-value operations of all clients, read from their history files."""

    def __init__(self, folder: Path) -> None:
        self.violations: list[str] = []
        """The operations that failed with an unexpected error."""
        self._lines = Lines(folder, "*.history")
        self._operations: dict[str, Operation] = {}
        self._ended: list[Operation] = []
        self._latest: dict[int, float] = {}

    def read(self) -> None:
        """Read the lines that were added since the last call. An operation's second line replaces its first."""
        for _, line in self._lines.read():
            operation = from_line(line)
            has_ended = self._operations.get(id_of(operation)) is not None
            self._operations[id_of(operation)] = operation
            if has_ended:
                self._ended.append(operation)
            if operation.outcome == "ok":
                self._latest[operation.client] = operation.called
            elif operation.value is not None:
                self.violations.append(f"{operation} {operation.value}")

    def latest(self, client: int) -> float:
        """Return the monotonic time at which a client began its last successful operation, or 0.0 if it has
        none.
        """
        return self._latest.get(client, 0.0)

    def take_ended(self) -> list[Operation]:
        """Return the operations that have finished since the last call."""
        self.read()
        ended = self._ended
        self._ended = []
        return ended

    def violation(self, seconds: float) -> str | None:
        """Return a timeline of the operations that violate linearizability, or None if the history is
        linearizable.

        The search may take up to `seconds`.
        """
        self.read()
        verdict = check(self._operations.values(), seconds=seconds)
        if verdict.result is Result.LINEARIZABLE:
            return None
        return text(verdict.operations, verdict=verdict)


def summary(operations: Iterable[Operation]) -> str:
    """Format the number of operations that succeeded, failed, or have an unknown outcome."""
    counts = Counter(operation.outcome for operation in operations)
    return f"{counts['ok']:,} operations, {counts['failed']} failed, {counts['unknown']} uncertain"


def longest_pause(operations: Iterable[Operation], since: float) -> float:
    """Return the longest gap in seconds between successful operations, from the monotonic time `since` on."""
    times = (operation.returned or 0.0 for operation in operations if operation.outcome == "ok")
    return max(
        (late - early for early, late in pairwise(sorted([since, *times])) if early >= since), default=0.0
    )


def suspicions(logs: Lines) -> list[str]:
    """Return the new log lines that report a silent or lost member, or a change of leader."""
    return [f"{name}: {line}" for name, line in logs.read() if _SUSPICION.search(line)]


def growth(before: dict[str, Any], after: dict[str, Any]) -> str | None:
    """Describe a leak of memory or tasks between two status reports of one process, or return None."""
    if (
        after["tasks"] <= before["tasks"] + GROWTH_TASKS_MAX
        and after["memory"] <= before["memory"] * 1.2 + GROWTH_BYTES_MAX
    ):
        return None
    return " grew to ".join(f"{each['tasks']} tasks and {each['memory'] >> 20} MiB" for each in (before, after))

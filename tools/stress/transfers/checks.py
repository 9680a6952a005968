"""Checks of what the processes wrote: `Journals` for the apply callbacks, and `History` for the clients."""

from __future__ import annotations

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

MORE_BYTES: Final = 16 << 20
MORE_TASKS: Final = 100
"""How much more is no growth: the faults overlap differently at each moment."""

_SUSPICION: Final = re.compile(r" lost node n\d| node n\d has been silent|(stepping down|leading) in term")


class Lines:
    """The lines that are new in the files of a folder."""

    def __init__(self, folder: Path, pattern: str) -> None:
        self._folder = folder
        self._pattern = pattern
        self._offsets: dict[Path, int] = {}
        """How far each file was read."""

    def read(self) -> Iterator[tuple[str, str]]:
        """The name of the file, and the line. The last line of a killed process may be incomplete, and is left
        out."""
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
    """The commands of the apply callback by their number, from all runs of all nodes. A run is one process.

    `violations` describes what must never happen: another command or another history at the same number, or a
    command that was applied twice.
    """

    def __init__(self, folder: Path) -> None:
        self.violations: list[str] = []
        self._lines = Lines(folder, "*.journal")
        self._acknowledged = Lines(folder, "*.acknowledged")
        self._checksums: dict[int, int] = {}
        """Of all commands up to a number."""
        self._commands: dict[int, str] = {}
        self._numbers: dict[str, int] = {}

    @property
    def count(self) -> int:
        """The most commands that a node has applied."""
        return max(self._checksums, default=0)

    def take_acknowledged(self) -> list[str]:
        """The commands that were acknowledged since the last call."""
        return [command for _, command in self._acknowledged.read()]

    def read(self) -> None:
        """Reads what is new."""
        for name, line in self._lines.read():
            number, checksum, command = line.split(" ")
            self._add(name, int(number), int(checksum), command)

    def missing(self, commands: Iterable[str]) -> list[str]:
        """Those of the commands that no node has applied by now."""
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
            self.violations.append(f"{name} has another history up to command {number} than others")


class History:
    """The operations of all clients, from the files that these write."""

    def __init__(self, folder: Path) -> None:
        self.violations: list[str] = []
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
                self.violations.append(f"{operation} {operation.value}")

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


def suspicions(logs: Lines) -> list[str]:
    """The new log lines that call a member silent or lost, or that show another leader."""
    return [f"{name}: {line}" for name, line in logs.read() if _SUSPICION.search(line)]


def growth(before: dict[str, Any], after: dict[str, Any]) -> str | None:
    """Compares two reports of one process. Says if its memory or the number of its tasks has grown."""
    if (
        after["tasks"] <= before["tasks"] + MORE_TASKS
        and after["memory"] <= before["memory"] * 1.2 + MORE_BYTES
    ):
        return None
    return " grew to ".join(f"{each['tasks']} tasks and {each['memory'] >> 20} MiB" for each in (before, after))

"""The checks of what the processes wrote: `Journals` for the state machines, and `History` for the clients."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from zlib import crc32

from conformance.history import Result, check
from conformance.history.operation import Operation, from_line
from conformance.history.timeline import text
from stress.members.node import id_of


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
    """All commands by log index, from all runs of all nodes. A run is one process; each has a file.

    `violations` describes what must never happen: another command at the same index, a command that a run
    was not given, or one that was applied twice or is lost.
    """

    def __init__(self, folder: Path) -> None:
        self.violations: list[str] = []
        self._lines = Lines(folder, "*.journal")
        self._checksums = {0: 0}
        """Of all commands up to an index."""
        self._commands: dict[int, str] = {}
        self._indexes: dict[str, int] = {}
        self._checked = 0

    def read(self) -> None:
        """Reads what is new."""
        for name, line in self._lines.read():
            index, checksum, command = line.split(" ")
            self._add(name, int(index), int(checksum), command)

    def _add(self, name: str, index: int, checksum: int, command: str) -> None:
        known = self._checksums.setdefault(index, checksum)
        if command != "restored":
            known_command = self._commands.setdefault(index, command)
            if known_command != command:
                self.violations.append(f"{name} has {command} at index {index}, others have {known_command}")
            if self._indexes.setdefault(command, index) != index:
                self.violations.append(f"{command} was applied at indexes {self._indexes[command]} and {index}")
        if known != checksum:
            self.violations.append(f"{name} has another history up to index {index} than others")

    def check(self, acknowledged: Iterable[str], until: int) -> None:
        """Checks that all commands up to `until` follow each other, and that the acknowledged ones are there.

        At least one running node must have applied everything up to `until`.
        """
        checksum = self._checksums[self._checked]
        for index in sorted(index for index in self._commands if self._checked < index <= until):
            checksum = crc32(self._commands[index].encode(), checksum)
            if self._checksums[index] != checksum:
                self.violations.append(f"a command before index {index} is lost")
                checksum = self._checksums[index]
            self._checked = index
        lost = [command for command in acknowledged if self._indexes.get(command, until + 1) > until]
        if lost:
            self.violations.append(f"{len(lost)} acknowledged commands are lost, such as {lost[0]}")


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

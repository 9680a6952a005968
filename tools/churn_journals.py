"""`Journals`, the histories that the nodes of `tools/churn.py` have written, compared with each other."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from zlib import crc32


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

    `faults` describes what must never happen: another command at the same index, a command that a run was not
    given, or one that was applied twice or is lost.
    """

    def __init__(self, folder: Path) -> None:
        self.faults: list[str] = []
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
                self.faults.append(f"{name} has {command} at index {index}, others have {known_command}")
            if self._indexes.setdefault(command, index) != index:
                self.faults.append(f"{command} was applied at indexes {self._indexes[command]} and {index}")
        if known != checksum:
            self.faults.append(f"{name} has another history up to index {index} than others")

    def check(self, acknowledged: Iterable[str], until: int) -> None:
        """Checks that all commands up to `until` follow each other, and that the acknowledged ones are there.

        At least one running node must have applied everything up to `until`.
        """
        checksum = self._checksums[self._checked]
        for index in sorted(index for index in self._commands if self._checked < index <= until):
            checksum = crc32(self._commands[index].encode(), checksum)
            if self._checksums[index] != checksum:
                self.faults.append(f"a command before index {index} is lost")
                checksum = self._checksums[index]
            self._checked = index
        lost = [command for command in acknowledged if self._indexes.get(command, until + 1) > until]
        if lost:
            self.faults.append(f"{len(lost)} acknowledged commands are lost, such as {lost[0]}")

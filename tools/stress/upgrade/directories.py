"""Reads what a data directory stores, to check that an old version has changed none of it."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import NamedTuple

from casty.raft.types import Entry
from casty.storage.files import FileStorage


class Contents(NamedTuple):
    """The snapshot files of a data directory by name, and its log entries by index."""

    snapshots: dict[str, bytes]
    entries: dict[int, Entry]


def read(directory: Path) -> Contents:
    """Return the contents of a stopped node's data directory."""
    snapshots = {path.name: path.read_bytes() for path in directory.glob("*.snap")}
    with tempfile.TemporaryDirectory(dir=directory.parent) as copy:
        # Loading a directory writes a boot record to it, so load a copy.
        shutil.copytree(directory, copy, dirs_exist_ok=True)
        storage = FileStorage.open(copy, None)
        try:
            recovered = storage.load()
        finally:
            storage.close()
    return Contents(snapshots, dict(enumerate(recovered.entries, recovered.base.index + 1)))


def changes(before: Contents, after: Contents, committed: int) -> list[str]:
    """Describe the changes to the snapshots, and to the log entries up to the index `committed`.

    Later entries do not count, because Raft lets a leader replace them.
    """
    names = sorted(before.snapshots.keys() | after.snapshots.keys())
    found = [f"snapshot {name}" for name in names if before.snapshots.get(name) != after.snapshots.get(name)]
    for index, entry in before.entries.items():
        if index <= committed and after.entries.get(index) != entry:
            found.append(f"entry {index}")
    return found

"""Helpers for testing data directories on the real file system."""

import os
import re
import subprocess
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from casty.base.disk import Disk
from casty.errors import UnusableStorageError
from casty.raft.types import Recovered, Write
from casty.storage.files import FileStorage
from casty.storage.record_codec import unpack_segment_header, unpack_snapshot_header
from casty.storage.records import scan_one
from tests.storage.histories import ME, append, commands
from tests.storage.stores import file_store

FIRST = "0000000001.open"
SNAPSHOT = re.compile(r"\d{20}-[0-9a-f]{8}\.snap")

THREE_SEGMENTS = tuple(append(1 + 2 * n, *commands(2, 900)) for n in range(6))
"""A sequence of writes that fills three segments."""


@contextmanager
def opened(path: Path, disk: Disk | None = None) -> Generator[FileStorage]:
    """Open and load the storage in `path`, and close it when the block exits."""
    with closing(file_store(disk or Disk(), path)) as store:
        store.load()
        yield store


def store_with(path: Path, *writes: Write) -> Path:
    """Create a data directory at `path`, apply each write separately, and return `path`."""
    with opened(path) as store:
        for write in writes:
            store.write([write])
    return path


def recovered_from(path: Path) -> Recovered:
    with closing(file_store(Disk(), path)) as store:
        return store.load()


def contents_of(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in path.iterdir() if file.name != "lock"}


def load_error(path: Path) -> str:
    """Return the error from loading a bad data directory, without the path and the suggested remedy.

    Also assert that loading changes no file, and that a second attempt fails too.
    """
    before = contents_of(path)
    for _ in range(2):
        with pytest.raises(UnusableStorageError) as refused:
            recovered_from(path)
    assert contents_of(path) == before
    text, _, remedy = str(refused.value).partition("\n")
    assert text.startswith(str(path))
    assert not text.endswith(".")
    why = text.removeprefix(str(path)).lstrip(f": {os.sep}")
    is_damage = any(word in why for word in ("corrupt", "missing", "segment"))
    assert (f"casty members replace {ME} " in remedy) is is_damage
    return why


def output_of(command_line: Sequence[str]) -> list[str]:
    """Run a command, assert that it succeeds, and return the lines of its standard output."""
    done = subprocess.run(command_line, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def header_formats(files: Mapping[str, bytes]) -> dict[str, int]:
    """Return the file format of each log segment and snapshot among `files`, in the order of their names."""
    formats = {}
    for name, data in sorted(files.items()):
        if name.endswith((".log", ".open", ".snap")):
            unpack = unpack_snapshot_header if name.endswith(".snap") else unpack_segment_header
            formats[name] = unpack(scan_one(data)[0].payload).format
    return formats


def file_format_of(files: Mapping[str, bytes]) -> int:
    """Return the highest format of a directory's log segments, which a release must read to open it."""
    return max(number for name, number in header_formats(files).items() if not name.endswith(".snap"))

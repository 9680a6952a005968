"""Chooses a sample of mutants that changes with the commit, so that CI tries all of them over time."""

from __future__ import annotations

import subprocess
import zlib
from collections.abc import Sequence
from pathlib import Path


def spread[T](items: Sequence[T], count: int, rotation: int) -> list[T]:
    """At most `count` items at equal distances, the first at the position `rotation`."""
    count = min(count, len(items))
    return [items[(rotation + at * len(items) // count) % len(items)] for at in range(count)]


def rotation_of(folder: Path) -> int:
    """A checksum of the commit's id; without git, of the Python files in the folder.

    The number of commits would not do: it is always 1 in a shallow clone.
    """
    try:
        state = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=folder, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        state = b"".join(path.read_bytes() for path in sorted(folder.rglob("*.py")))
    return zlib.crc32(state)

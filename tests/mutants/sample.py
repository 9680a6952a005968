"""Selection of a sample of mutants that changes with each commit, so that CI covers all of them over time."""

from __future__ import annotations

import subprocess
import zlib
from collections.abc import Sequence
from pathlib import Path


def spread[T](items: Sequence[T], count: int, rotation: int) -> list[T]:
    """Return up to `count` evenly spaced items, starting at index `rotation` and wrapping around."""
    count = min(count, len(items))
    return [items[(rotation + at * len(items) // count) % len(items)] for at in range(count)]


def rotation_of(folder: Path) -> int:
    """Return a checksum of the current commit id or, without git, of the Python files in `folder`.

    The number of commits would not work, because it is always 1 in a shallow clone.
    """
    try:
        state = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=folder, stderr=subprocess.DEVNULL)
    except OSError, subprocess.CalledProcessError:
        state = b"".join(path.read_bytes() for path in sorted(folder.rglob("*.py")))
    return zlib.crc32(state)

"""Errors for unusable data directories.

Each message explains how to fix the problem, because attempting the wrong fix can lose data.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from casty.errors import UnusableStorageError

REMEDY: Final = (
    "if a majority of the other members works, move this node's directory away, start it with an empty one, "
    "and run `casty members replace`; if not, see `casty recover --help` and `casty restore --help`. "
    "A single or embedded node must be restored from a backup"
)


class UnsupportedFormatError(Exception):
    """A file header is intact, but has a format version that this release cannot read."""

    def __init__(self, found: int, oldest: int, newest: int) -> None:
        self.is_older = found < oldest
        which = "an older" if self.is_older else "a newer"
        super().__init__(
            f"has format {found}, and this version of Casty reads formats {oldest} to {newest}. "
            f"Keep it: {which} version wrote it, so use that version"
        )


def damaged(path: Path, what: str) -> UnusableStorageError:
    """Return the error for a data directory with corrupt or missing data (STORE-7)."""
    return UnusableStorageError(f"{path}: {what}; {REMEDY}")


def unsupported_format(path: Path, error: UnsupportedFormatError) -> UnusableStorageError:
    """Return the error for an intact directory written by an incompatible release (STORE-3)."""
    if error.is_older:
        remedy = "this version cannot convert it: start a new cluster with empty directories, and copy the data"
    else:
        remedy = "to change the version of a member, start it with another, empty directory and replace it"
    return UnusableStorageError(f"{path}: {error}; {remedy}")

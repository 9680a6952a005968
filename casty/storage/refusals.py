"""The errors for files that a store cannot use. Each says what to do, because the wrong remedy loses data."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from casty.errors import UnusableStorageError

REMEDY: Final = (
    "if a majority of the other members works, move this node's directory away, start it with an empty one, "
    "and run `casty members replace`; if not, see `casty recover --help` and `casty restore --help`"
)


class UnsupportedFormatError(Exception):
    """A header is intact, but of a format that this version does not read."""

    def __init__(self, found: int, readable: int) -> None:
        self.is_older = found < readable
        which = "an older" if self.is_older else "a newer"
        super().__init__(
            f"has format {found}, and this version of Casty reads format {readable}. "
            f"Keep it: {which} version wrote it, so use that version"
        )


def damaged(path: Path, what: str) -> UnusableStorageError:
    """The error for a directory that has lost data (STORE-7)."""
    return UnusableStorageError(f"{path}: {what}; {REMEDY}")


def unsupported_format(path: Path, error: UnsupportedFormatError) -> UnusableStorageError:
    """The error for an intact directory that another version has written (STORE-3)."""
    if error.is_older:
        remedy = "this version cannot convert it: start a new cluster with empty directories, and copy the data"
    else:
        remedy = "to change the version of a member, start it with another, empty directory and replace it"
    return UnusableStorageError(f"{path}: {error}; {remedy}")

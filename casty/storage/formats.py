"""The numbers of the file formats, and how the storage learns which one its data needs (STORE-35). Pure.

All formats from `OLDEST_FORMAT` on have the same layout. A higher number only keeps older releases from
misreading new kinds of entry or snapshot. A file gets the lowest number that does so, because a higher one
would prevent a rollback for no reason.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from casty.raft.types import Entry

OLDEST_FORMAT: Final = 5
"""The oldest format that can be read without a conversion."""

BASE_FORMAT: Final = 7
"""The format of new files, unless their data needs a later one. Every release of Casty 2 reads it."""

FORMAT: Final = 8
"""The newest format that this release reads."""

HEAD_BYTES: Final = 16
"""How many of a snapshot's first bytes decide its format."""


class Formats(NamedTuple):
    """Functions that return the format which some data needs. The storage does not interpret the data."""

    of_entries: Callable[[Sequence[Entry]], int]
    of_snapshot: Callable[[bytes], int]
    """Receives the first `HEAD_BYTES` bytes of the snapshot's data, or all of it if it is shorter."""


def _base_format(data: object) -> int:
    return BASE_FORMAT


BASE_FORMATS: Final = Formats(_base_format, _base_format)
"""For data that every release of Casty 2 can read."""

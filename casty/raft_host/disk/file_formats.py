"""Says which entries and snapshots need file format 8, which Casty 2.0 refuses as newer (STORE-35). Pure.

The format follows from the bytes alone. A follower stores entries and snapshots before it applies them, so
nothing that it learns from applying them would come in time.
"""

from collections.abc import Sequence
from typing import Final

from casty.raft.types import Entry
from casty.raft_host.apply.snapshot_format import has_sessions
from casty.raft_host.entries import has_header
from casty.storage.formats import BASE_FORMAT, Formats

SESSIONS_FORMAT: Final = 8
"""The file format that added the headers of commands, and the sessions in snapshots."""


def format_of_entries(entries: Sequence[Entry]) -> int:
    """Return the lowest file format in which this release may store the entries."""
    return SESSIONS_FORMAT if any(map(has_header, entries)) else BASE_FORMAT


def format_of_snapshot(head: bytes) -> int:
    """Return the lowest file format in which this release may store a snapshot that begins with `head`."""
    return SESSIONS_FORMAT if has_sessions(head) else BASE_FORMAT


FORMATS: Final = Formats(format_of_entries, format_of_snapshot)

"""Steps for the cases about replicated store, shared by several groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from conformance.wire.batch import Batch, stamp
from conformance.wire.message import Entry


def batch(
    previous: int, number: int, keys: Mapping[bytes, bytes | None], *ranges: Sequence[bytes], at: int = 1000
) -> Entry:
    """An entry with a batch of n2. Its stamps have these numbers; 0 stands for the empty stamp."""
    before = stamp(1, previous) if previous else b""
    return Entry(1, "command", Batch(before, stamp(1, number), at, ranges, keys).encode())

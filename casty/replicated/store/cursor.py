"""Iterates over a store that changes during the iteration. Pure.

A long scan cannot work on a copy of the store, because the copy would keep overwritten values in memory and an
old snapshot on the disk. A cursor remembers only its position, and continues in whichever map is current.

A key that exists throughout the scan is visited exactly once. Other keys may or may not be visited.
"""

from collections.abc import Iterator
from typing import Final, Protocol

from casty.base.sorted_map import OrderedMap, end_of

PAGE_KEYS: Final = 256
PAGE_BYTES: Final = 64 << 10
"""A page ends as soon as it has this many keys, or this many bytes of values."""

type Page = list[tuple[bytes, bytes]]


class Source(Protocol):
    """A store or a view, whose map may be modified or replaced between two pages."""

    @property
    def data(self) -> OrderedMap: ...


def pages(source: Source, prefix: bytes, start: bytes = b"") -> Iterator[Page]:
    """Yield the items whose keys start with `prefix`, from the key `start` on, a page at a time."""
    # Fix the end now, or a writer that keeps appending could keep the scan from ever finishing.
    last = next(source.data.items(prefix, end_of(prefix), reverse=True), None)
    if last is None:
        return
    start = max(prefix, start)
    stop = last[0] + b"\0"
    while start < stop and (page := _read_page(source.data.uncached(), start, stop)):
        start = page[-1][0] + b"\0"
        yield page


def items(source: Source, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
    """Yield the items of `pages` one by one. Each value is as old as the page it was read with."""
    for page in pages(source, prefix, start):
        yield from page


def _read_page(data: OrderedMap, start: bytes, stop: bytes) -> Page:
    page: Page = []
    size = 0
    for key, value in data.items(start, stop):
        page.append((key, value))
        size += len(value)
        if len(page) >= PAGE_KEYS or size >= PAGE_BYTES:
            break
    return page

"""A cursor follows a store that changes while it is scanned."""

from itertools import islice

from casty.replicated.store import cursor
from casty.replicated.store.state_machine import Store

KEYS = [b"a%04d" % number for number in range(1000)]


def test_a_cursor_continues_in_a_replaced_map() -> None:
    store = Store()
    store.data.update(dict.fromkeys([*KEYS, b"b"], b"old"))
    pages = cursor.pages(store, b"a")
    first = next(pages)
    store.data = Store().data
    store.data.update(dict.fromkeys(KEYS[10:], b"new"))
    assert [item for page in pages for item in page] == [(key, b"new") for key in KEYS[len(first) :]]


def test_a_scan_ends_although_keys_are_appended() -> None:
    store = Store()
    store.data.update(dict.fromkeys(KEYS, b""))
    visited = []
    for key, _ in islice(cursor.items(store, b"a"), 2 * len(KEYS)):
        visited.append(key)
        store.data.set(b"a" + key, b"")
    assert visited == KEYS

"""The garbage collector's work does not grow with the stored keys. This depends on the version of Python."""

import gc
import runpy
import sys
from types import SimpleNamespace

import pytest

from casty.base import gc_tracking
from casty.base.sorted_map import SortedMap
from casty.replicated.store.blocks import Block, BlockIndex

KEYS = [number.to_bytes(4) for number in range(2000)]


def count_visited_bytes(root: object) -> int:
    """Return how many references to bytes a collection follows from `root`."""
    if type(root) is bytes:
        return 1
    if isinstance(root, type) or not gc.is_tracked(root):
        return 0
    return sum(map(count_visited_bytes, gc.get_referents(root)))


def test_collector_skips_the_keys_of_maps_blocks_and_their_index() -> None:
    inserted = SortedMap()
    inserted.update(dict.fromkeys(KEYS, b"old"))
    loaded = SortedMap()
    loaded.extend(KEYS, KEYS)
    overwritten = loaded.copy()
    overwritten.update(dict.fromkeys(KEYS, b"new"))
    index = BlockIndex(b"")
    for key in KEYS:
        index.add(Block.encode([key, b""]))

    assert count_visited_bytes(KEYS) == len(KEYS)
    for holder in (inserted, loaded, overwritten, index, Block.encode(KEYS).decode()):
        assert count_visited_bytes(holder) < len(KEYS) / 5


def test_untracked_list_is_still_freed() -> None:
    item = bytes(100)
    references = sys.getrefcount(item)
    items = [item]
    gc_tracking.untrack(items)
    gc.collect(0)
    del items
    assert sys.getrefcount(item) == references


@pytest.mark.parametrize("ctypes", [None, SimpleNamespace()], ids=["no ctypes", "no C API"])
def test_untracking_does_nothing_where_it_is_missing(ctypes: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ctypes", ctypes)
    items = [b""]
    runpy.run_path(gc_tracking.__file__)["untrack"](items)
    assert gc.is_tracked(items)

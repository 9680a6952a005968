"""A `PagedMap` behaves like a `SortedMap`, through copies, drafts and rewrites of its file."""

from collections.abc import Callable
from random import Random
from typing import NoReturn

import pytest

from casty import StorageError
from casty.base import sorted_map
from casty.base.sorted_map import OrderedMap, SortedMap
from casty.replicated.store import blocks, rank_set, sorted_file
from casty.replicated.store.blocks import BlockIndex
from casty.replicated.store.paged_map import PagedMap, blocks_of
from casty.replicated.store.sorted_file import SortedFile, Source
from casty.serialization.packing import pack_values

HEAD = pack_values([bytes(16), bytes(8)])
END = b"\xff" * 200


@pytest.fixture(autouse=True)
def tiny_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_BYTES", 40)
    monkeypatch.setattr(sorted_file, "CACHE_BYTES", 4000)
    monkeypatch.setattr(rank_set, "WORD_BITS", 8)
    monkeypatch.setattr(sorted_map, "LEAF_SIZE", 4)


class File:
    """An in-memory file with the blocks and index of a saved map."""

    def __init__(self, data: OrderedMap) -> None:
        self.content = bytearray(HEAD)
        self.index = BlockIndex(HEAD)
        self.reads = 0
        self.is_closed = False
        for block in blocks_of(data):
            self.index.add(block)
            self.content += block.data

    def open(self) -> OrderedMap:
        if not self.index.first_keys:
            return SortedMap()
        index = BlockIndex.decode(self.index.encode())
        return PagedMap.of(SortedFile(index, Source(self._read, self._fail, self._close)))

    def _read(self, offset: int, size: int) -> bytes:
        assert not self.is_closed
        self.reads += 1
        return bytes(self.content[offset : offset + size])

    def _fail(self, what: str) -> NoReturn:
        raise StorageError(what)

    def _close(self) -> None:
        self.is_closed = True


def numbered(count: int) -> SortedMap:
    data = SortedMap()
    data.update({number.to_bytes(2): b"value" for number in range(count)})
    return data


def contents(data: OrderedMap) -> list[tuple[bytes, bytes]]:
    return list(data.items(b"", END))


def random_key(random: Random) -> bytes:
    prefix = b"\xff" * 100 if random.random() < 0.02 else b""
    return prefix + bytes(random.choices(b"\0abc", k=random.randint(1, 4)))


def rewritten(data: OrderedMap, random: Random) -> OrderedMap:
    file = File(data)
    data.release()
    if random.random() < 0.5:
        checksum = file.index.checksum
        file.index = BlockIndex.scan(
            bytes(file.content[at : at + 37]) for at in range(0, len(file.content), 37)
        )
        assert file.index.checksum == checksum
    return file.open()


def compare_range(data: OrderedMap, model: SortedMap, start: bytes, stop: bytes, random: Random) -> None:
    expected = list(model.items(start, stop))
    assert list(data.uncached().items(start, stop)) == expected
    assert list(data.items(start, stop, reverse=True)) == expected[::-1]
    if expected:
        offset = random.randrange(len(expected))
        assert data.key_at(start, offset) == expected[offset][0]
        draft = data.draft([(start, stop)])
        draft.set(expected.pop(offset)[0], None)
        assert list(draft.items(start, stop)) == expected
    with pytest.raises(IndexError):
        data.key_at(start, model.count_range(start, END))


@pytest.mark.parametrize("seed", range(6))
def test_paged_map_equals_sorted_map(seed: int) -> None:
    """[ACTOR-104]"""
    random = Random(seed)
    model = SortedMap()
    data: OrderedMap = SortedMap()
    copies = []
    for _ in range(1000):
        chance = random.random()
        start, stop = sorted([random_key(random), random_key(random)])
        stop += b"\0"
        if chance < 0.015:
            data = rewritten(data, random)
        elif chance < 0.025:
            data.delete(start, stop)
            model.delete(start, stop)
        elif chance < 0.04:
            copies.append((data.copy(), model.copy()))
        elif chance < 0.9:
            write = {random_key(random): random.choice([None, b"", random.randbytes(3), random.randbytes(9)])}
            data.update(write)
            model.update(write)
        else:
            compare_range(data, model, start, stop, random)
        assert bool(data) == bool(model)
        assert data.get(start) == model.get(start)
        assert data.first(start[:2], start) == model.first(start[:2], start)
        assert data.count_range(start, stop) == model.count_range(start, stop)
    for copy, expected in copies:
        assert contents(copy) == contents(expected)


@pytest.mark.parametrize("use", [contents, File])
def test_every_damaged_byte_is_detected(use: Callable[[OrderedMap], object]) -> None:
    """[ACTOR-105] Damage is detected both when a block is read and when it is copied to the next snapshot."""
    file = File(numbered(20))
    for offset in range(len(HEAD), len(file.content)):
        file.content[offset] ^= 1
        with pytest.raises(StorageError, match="corrupt"):
            use(file.open())
        file.content[offset] ^= 1


def test_half_applied_batch_cannot_be_listed() -> None:
    file = File(numbered(100))
    file.content[-1] ^= 1
    data = file.open()
    with pytest.raises(StorageError):
        data.update({(0).to_bytes(2): None, (99).to_bytes(2): None})
    with pytest.raises(StorageError):
        data.first(bytes(2))


def test_last_release_closes_the_file() -> None:
    file = File(numbered(20))
    data = file.open()
    with data.copy() as copy:
        data.release()
        data.release()
        assert len(contents(copy)) == 20
    assert file.is_closed


@pytest.mark.parametrize("is_cached", [False, True])
def test_only_a_cached_scan_evicts_hot_blocks(*, is_cached: bool) -> None:
    file = File(numbered(500))
    data = file.open()
    data.get(bytes(2))
    contents(data if is_cached else data.uncached())
    file.reads = 0
    data.get(bytes(2))
    assert file.reads == is_cached


def test_index_shrinks_with_the_data() -> None:
    data = File(numbered(500)).open()
    data.update({number.to_bytes(2): None for number in range(500) if number % 5})
    assert len(File(data).index.first_keys) <= len(File(numbered(100)).index.first_keys)


@pytest.mark.parametrize(
    "body", [pack_values([b"b", b"", b"a", b""]), pack_values([b"a", 1]), pack_values([b"a"]), b"\xc4\x05a"]
)
def test_malformed_state_is_not_indexed(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"not sorted|not a msgpack bin|ends inside"):
        BlockIndex.scan([HEAD + body])

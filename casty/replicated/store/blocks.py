"""Divides the store's state in a snapshot (spec REPLICA-5) into blocks, and indexes them. Pure.

Blocks exist only in the index: the snapshot is the same stream of keys and values wherever it is cut. The
*rank* of a key is the number of keys before it.
"""

from array import array
from collections.abc import Iterable, Iterator
from itertools import batched, chain, islice
from typing import Any, Final, NamedTuple
from zlib import crc32

from casty.base.gc_tracking import untrack
from casty.base.sorted_map import KEY_BYTES, Part
from casty.replicated.store.state_machine import StateParser
from casty.serialization.packing import pack, pack_values, read_values, unpack_values

BLOCK_BYTES = 16 << 10
"""The target size of a block. Smaller blocks are faster to read, but need a larger index."""

_GIL_BYTES: Final = 5 << 10
"""`crc32` releases the GIL for more than this, and getting it back from a busy thread takes 5 ms."""

_INDEX_ENTRY_BYTES: Final = 64
"""The memory that the index needs per block, in addition to the bytes of its first key."""

_DECODE_BYTES: Final = 256 << 10
_ENCODE_ROWS: Final = 4096
"""The index is decoded and encoded in steps of these sizes, because each step holds the GIL."""


def checksum_of(data: bytes, checksum: int = 0) -> int:
    """Return the CRC-32 of `data`, continuing from `checksum`, without releasing the GIL."""
    for at in range(0, len(data), _GIL_BYTES):
        checksum = crc32(data[at : at + _GIL_BYTES], checksum)
    return checksum


class Block(NamedTuple):
    """One or more consecutive keys and their values, encoded."""

    first_key: bytes
    key_count: int
    data: bytes
    checksum: int

    @classmethod
    def encode(cls, items: list[bytes]) -> Block:
        """Create a block from alternating keys and values."""
        data = pack_values(items)
        return cls(items[0], len(items) // 2, data, checksum_of(data))

    def decode(self) -> Part:
        items = unpack_values(self.data, 2 * self.key_count)
        keys = items[::2]
        values = items[1::2]
        untrack(keys)
        untrack(values)
        return keys, values

    def followed_by(self, other: Block) -> Block:
        checksum = checksum_of(other.data, self.checksum)
        return Block(self.first_key, self.key_count + other.key_count, self.data + other.data, checksum)


def cut(parts: Iterable[Part]) -> Iterator[Block]:
    """Encode sorted items as blocks. A large value gets its own block, so its neighbors stay cheap to read."""
    items: list[bytes] = []
    size = 0
    for keys, values in parts:
        for key, value in zip(keys, values, strict=True):
            added = len(key) + len(value)
            if items and size + added > BLOCK_BYTES:
                yield Block.encode(items)
                items = []
                size = 0
            items += (key, value)
            size += added
    if items:
        yield Block.encode(items)


def coalesce(blocks: Iterable[Block]) -> Iterator[Block]:
    """Join small blocks to their neighbors, so that repeated rewrites do not inflate the index."""
    held = None
    for block in blocks:
        if held is None:
            held = block
        elif len(held.data) + len(block.data) <= BLOCK_BYTES * 3 // 2:
            held = held.followed_by(block)
        else:
            yield held
            held = block
    if held is not None:
        yield held


class BlockIndex:
    """The first key, offset, rank and checksum of each block of one state."""

    def __init__(self, head: bytes) -> None:
        self.head = head
        """The encoded revision and time, which precede the first block."""
        self.checksum = checksum_of(head)
        """The CRC-32 of the whole state."""
        self.first_keys: list[bytes] = []
        untrack(self.first_keys)
        self.checksums = array("L")
        self.offsets = array("Q", [len(head)])
        self.ranks = array("Q", [0])
        """`offsets` and `ranks` have one extra item, for the end of the last block."""
        self.memory_bytes = 0
        """The approximate memory use of the index itself."""

    def add(self, block: Block) -> None:
        self._append(block.first_key, block.key_count, len(block.data), block.checksum)
        self.checksum = checksum_of(block.data, self.checksum)

    def _append(self, first_key: bytes, key_count: int, size: int, checksum: int) -> None:
        self.first_keys.append(first_key)
        self.checksums.append(checksum)
        self.offsets.append(self.offsets[-1] + size)
        self.ranks.append(self.ranks[-1] + key_count)
        self.memory_bytes += len(first_key) + _INDEX_ENTRY_BYTES

    def decoded_bytes(self, begin: int, end: int) -> int:
        """Return the approximate memory that a range of blocks needs once it is decoded."""
        return self.offsets[end] - self.offsets[begin] + KEY_BYTES * (self.ranks[end] - self.ranks[begin])

    def encode(self) -> bytes:
        """Encode the index as a msgpack stream. Changing this format requires a new `INDEX_VERSION`."""
        rows = batched(map(self._row, range(len(self.first_keys))), _ENCODE_ROWS)
        return pack([self.head, self.checksum]) + b"".join(pack_values(list(some)) for some in rows)

    def _row(self, number: int) -> tuple[bytes, int, int, int]:
        key_count = self.ranks[number + 1] - self.ranks[number]
        size = self.offsets[number + 1] - self.offsets[number]
        return self.first_keys[number], key_count, size, self.checksums[number]

    @classmethod
    def decode(cls, data: bytes) -> BlockIndex:
        """Decode the result of `encode`, whose integrity the caller has verified."""
        chunks = (data[at : at + _DECODE_BYTES] for at in range(0, len(data), _DECODE_BYTES))
        rows: Iterator[Any] = chain.from_iterable(read_values(chunks))
        head, checksum = next(rows)
        index = cls(head)
        index.checksum = checksum
        for row in rows:
            index._append(*row)
        return index

    @classmethod
    def scan(cls, chunks: Iterable[bytes]) -> BlockIndex:
        """Index a state that any implementation may have encoded. Raise ValueError if it is malformed."""
        parser = StateParser(BLOCK_BYTES)
        groups = parser.parse(chunks)
        first_groups = list(islice(groups, 1))  # the head is known once the parser has passed it
        index = cls(parser.head)
        for keys, _, data in chain(first_groups, groups):
            index.add(Block(keys[0], len(keys), data, checksum_of(data)))
        return index

"""The record format of a store's files, and how damage is told from an interrupted write (storage.md). Pure.

Every file is a row of records. Each has a header of 16 bytes and a payload padded to a multiple of 16::

    length u32 | type u8 | blanks u24 | checksum u32 | seal u32 | payload, padding

`checksum` is the CRC-32 of all payloads of the file up to this one, so that a lost, repeated or moved record is
found. `seal` is the CRC-32 of the header and its offset, so that a damaged length is found, too. The disk
writes a sector of 512 bytes completely or not at all, and no header crosses the end of a sector. `blanks`
counts the sectors of the payload that contain only zeros. If more sectors are zero, they were not written.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple
from zlib import crc32

SECTOR_BYTES = 512
"""The disk writes such a sector completely or not at all. Larger physical sectors are multiples of it."""

ALIGNMENT_BYTES = 16
"""The size of a header. It divides the size of a sector, so that no header can be half written."""

PAYLOAD_BYTES_MAX = 2**32 - ALIGNMENT_BYTES
"""The largest padded length that fits into the u32."""


class RecordType(IntEnum):
    """The type of a payload, as a letter that is easy to see in a hex dump."""

    SEGMENT = ord("L")
    """The first record of a segment of the log."""
    CHANGES = ord("W")
    """The changes of one call of `write`."""
    SNAPSHOT = ord("S")
    """The first record of a snapshot file."""


class Record(NamedTuple):
    """A valid record: its header, its checksum and its offset are correct."""

    offset: int
    type: RecordType
    payload: memoryview
    """Without the padding. A view into the scanned data."""
    before: int = 0
    """The checksum of the record before."""

    @property
    def end(self) -> int:
        """The offset after the padding."""
        return self.offset + len(self.payload) + 2 * ALIGNMENT_BYTES - len(self.payload) % ALIGNMENT_BYTES


class Damage(NamedTuple):
    """Why a scan stopped before the end of the data."""

    offset: int
    """Where the first invalid record begins."""
    torn: bool
    """True if a crash during the last append explains the damage. Then no complete record is lost."""
    text: str
    """What was found and what was expected."""


class Scan(NamedTuple):
    """The result of `scan`: the valid records, the position after them, and the damage there, if any."""

    records: list[Record]
    chain: Chain
    damage: Damage | None
    used: int
    """The length without zeros at the end. Zeros after the last record are reserved space, not damage."""


@dataclass(slots=True)
class Chain:
    """The position of a file's next record, with the state of its checksums."""

    offset: int = 0
    checksum: int = 0
    """The checksum of the record before; 0 at the start of the file."""
    salt: int = 0
    """The checksum of the file's first record, which is different in every file; 0 before it is written."""

    def append(self, record_type: RecordType, payload: bytes) -> bytes:
        """The bytes to write at the current `offset`, which then moves on. Raises ValueError if too long."""
        padded = payload + _PADDING[len(payload) % ALIGNMENT_BYTES]
        if len(padded) > PAYLOAD_BYTES_MAX:
            raise ValueError(f"record of {len(padded)} bytes; the limit is {PAYLOAD_BYTES_MAX}")
        blanks = _blank_sectors(padded, self.offset) if _BLANK in padded else 0
        checksum = crc32(padded, self.checksum)
        front = _FRONT.pack(len(padded), record_type << 24 | blanks, checksum)
        record = front + _SEAL.pack(self.seal(front, self.offset)) + padded
        self.advance(len(padded), checksum)
        return record

    def advance(self, length: int, checksum: int) -> None:
        """Moves past a record with a padded payload of `length` bytes."""
        if self.offset == 0:
            self.salt = checksum
        self.offset += ALIGNMENT_BYTES + length
        self.checksum = checksum

    def seal(self, front: bytes | memoryview, offset: int) -> int:
        """The seal of a header at `offset` whose other fields are `front`."""
        return crc32(_OFFSET.pack(offset), crc32(front, self.salt))


def scan(data: bytes) -> Scan:
    """Reads the records of a file from its start to its end or to the first invalid record."""
    chain = Chain()
    records: list[Record] = []
    view = memoryview(data)
    used = len(data.rstrip(b"\0"))  # the last byte of a record is padding and never zero
    while chain.offset < used:
        found = _read(view, chain, used)
        if isinstance(found, Damage):
            return Scan(records, chain, found, used)
        records.append(found)
    return Scan(records, chain, None, used)


def scan_part(data: bytes, chain: Chain) -> Iterator[Record]:
    """The records in a part of a file, which begins at the chain's position, up to free space or its end.

    Raises ValueError if a record is damaged.
    """
    view, begin, used = memoryview(data), chain.offset, len(data.rstrip(b"\0"))
    while (place := chain.offset - begin) < used:
        if not any(view[place : place + ALIGNMENT_BYTES]):
            raise ValueError(f"corrupt at offset {chain.offset}: the header is zero; expected a record")
        found = _read(view, chain, used, begin)
        if isinstance(found, Damage):
            raise ValueError(f"corrupt at offset {found.offset}: {found.text}")
        yield found


def scan_one(data: bytes) -> tuple[Record, int]:
    """The first record of a file and its end. Ignores the rest. Raises ValueError if the record is invalid."""
    chain = Chain()
    found = _read(memoryview(data), chain, len(data))
    if isinstance(found, Damage):
        raise ValueError(f"no whole record at offset 0: {found.text}")
    return found, chain.offset


_FRONT = Struct("!III")
_SEAL = Struct("!I")
_HEADER = Struct("!IIII")
_OFFSET = Struct("!Q")
_BLANK = bytes(SECTOR_BYTES)
_TYPES = {kind.value: kind for kind in RecordType}

_PADDING = [bytes([n]) * n for n in range(ALIGNMENT_BYTES, 0, -1)]
"""The padding by payload length modulo 16: n bytes of value n, so that a record's last byte is never zero."""


def _read(view: memoryview, chain: Chain, used: int, begin: int = 0) -> Record | Damage:
    """The record at the chain's offset, or the damage there. Moves the chain past a valid record.

    The view begins at the offset `begin` of the file.
    """
    offset, place = chain.offset, chain.offset - begin
    start = place + ALIGNMENT_BYTES
    if start > len(view):
        return Damage(offset, True, f"{len(view) - place} bytes of a header of {ALIGNMENT_BYTES}")
    length, kind, checksum, seal = _HEADER.unpack_from(view, place)
    if not length | kind | checksum | seal:
        return _blank_header(view, chain)
    expected = chain.seal(view[place : place + _FRONT.size], offset)
    if seal != expected:
        return Damage(offset, False, f"header checksum is {seal:08x}; expected {expected:08x}")
    record_type = _TYPES.get(kind >> 24)
    if record_type is None or length % ALIGNMENT_BYTES or not length:
        return Damage(offset, False, f"record of type {kind >> 24} and length {length}; no version writes that")
    payload = view[start : start + length]
    if len(payload) < length:
        return Damage(offset, True, f"{len(payload)} of the {length} bytes that the header promises")
    before = chain.checksum
    if (expected := crc32(payload, before)) != checksum:
        return _bad_payload(payload, chain, kind & 0xFFFFFF, used, f"{expected:08x}; expected {checksum:08x}")
    chain.advance(length, checksum)
    return Record(offset, record_type, payload[: -payload[-1]], before)


def _blank_header(view: memoryview, chain: Chain) -> Damage:
    """The damage if a header contains only zeros, but other data follows: the header's sector is missing."""
    offset = chain.offset
    sector_end = offset - offset % SECTOR_BYTES + SECTOR_BYTES
    if any(view[offset:sector_end]):
        return Damage(offset, False, "header is zero, but its sector is not; expected both or neither")
    for place in range(sector_end, len(view) - ALIGNMENT_BYTES + 1, ALIGNMENT_BYTES):
        front, (seal,) = view[place : place + _FRONT.size], _SEAL.unpack_from(view, place + _FRONT.size)
        if seal == chain.seal(front, place):
            return Damage(offset, False, f"header is zero; expected a record, because one follows at {place}")
    return Damage(offset, True, "the sector of the header was not written")


def _bad_payload(payload: memoryview, chain: Chain, blanks: int, used: int, found: str) -> Damage:
    """The damage if the checksum is wrong: torn only if a sector is missing and nothing follows the record."""
    start = chain.offset + ALIGNMENT_BYTES
    lost = _blank_sectors(bytes(payload), chain.offset) - blanks
    if lost > 0 and used <= start + len(payload):
        return Damage(chain.offset, True, f"{lost} sectors of {len(payload)} bytes of payload were not written")
    return Damage(chain.offset, False, f"payload of {len(payload)} bytes has checksum {found}")


def _blank_sectors(padded: bytes, offset: int) -> int:
    """How many sectors of the payload contain only zeros, if its record begins at `offset`.

    The part in the header's sector does not count, because the disk wrote it together with the header.
    """
    first = -(offset + ALIGNMENT_BYTES) % SECTOR_BYTES
    chunks = (padded[at : at + SECTOR_BYTES] for at in range(first, len(padded), SECTOR_BYTES))
    return sum(chunk == _BLANK[: len(chunk)] for chunk in chunks)

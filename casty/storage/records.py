"""The on-disk record format, which can distinguish corruption from a torn write (storage.md). Pure.

A file is a sequence of records, each with a 16-byte header and a payload padded to a multiple of 16 bytes::

    length u32 | type u8 | blanks u24 | checksum u32 | seal u32 | payload, padding

`checksum` is a running CRC-32 of all payloads so far, which detects missing, duplicated and reordered records.
`seal` is the CRC-32 of the header and its offset, which detects a corrupt length. Disks write 512-byte sectors
atomically, and a header never spans two sectors. `blanks` counts the payload's all-zero sectors: finding more
than that on disk means that some sectors were never written.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import NamedTuple
from zlib import crc32

SECTOR_BYTES = 512
"""The unit that disks write atomically. Larger physical sectors are multiples of it."""

ALIGNMENT_BYTES = 16
"""The size of a header. It divides the size of a sector, so that no header can be half written."""

PAYLOAD_BYTES_MAX = 2**32 - ALIGNMENT_BYTES
"""The largest padded length that fits into the u32."""


class RecordType(IntEnum):
    """The type of a payload, as a letter that is easy to see in a hex dump."""

    SEGMENT = ord("L")
    """The first record of a segment of the log."""
    CHANGES = ord("W")
    """A record holding the changes made by one call to `Storage.write`."""
    SNAPSHOT = ord("S")
    """The first record of a snapshot file."""


class Record(NamedTuple):
    """A valid record: its header, its checksum and its offset are correct."""

    offset: int
    type: RecordType
    payload: memoryview
    """The record's payload without padding, as a view into the scanned data."""
    before: int = 0
    """The checksum of the previous record."""

    @property
    def end(self) -> int:
        """The file offset at which this record ends, including its padding."""
        return self.offset + len(self.payload) + 2 * ALIGNMENT_BYTES - len(self.payload) % ALIGNMENT_BYTES


class Damage(NamedTuple):
    """A description of the corrupt or partially written record that stopped a file scan."""

    offset: int
    """Where the first invalid record begins."""
    torn: bool
    """True if a crash during the last append explains the damage. Then no complete record is lost."""
    text: str
    """What was found and what was expected."""


class Scan(NamedTuple):
    """The result of scanning a file: its valid records, where they end, and any damage that follows."""

    records: list[Record]
    chain: Chain
    damage: Damage | None
    used: int
    """The length of the data, excluding trailing zeros, which are preallocated space."""


@dataclass(slots=True)
class Chain:
    """A cursor that tracks the offset of a file's next record and the running checksum up to that point."""

    offset: int = 0
    checksum: int = 0
    """The checksum of the previous record, or 0 at the start of the file."""
    salt: int = 0
    """The checksum of the file's first record, which is different in every file; 0 before it is written."""

    def append(self, record_type: RecordType, payload: bytes) -> bytes:
        """Encode a record to be written at the current offset, and advance the offset past that record.

        Raise ValueError if the payload is too large.
        """
        padded = payload + _PADDING[len(payload) % ALIGNMENT_BYTES]
        if len(padded) > PAYLOAD_BYTES_MAX:
            raise ValueError(f"a record of {len(padded)} bytes is too large; the limit is {PAYLOAD_BYTES_MAX}")
        blanks = _blank_sectors(padded, self.offset) if _BLANK in padded else 0
        checksum = crc32(padded, self.checksum)
        front = _FRONT.pack(len(padded), record_type << 24 | blanks, checksum)
        record = front + _SEAL.pack(self.seal(front, self.offset)) + padded
        self.advance(len(padded), checksum)
        return record

    def advance(self, length: int, checksum: int) -> None:
        """Advance past a record whose padded payload is `length` bytes long."""
        if self.offset == 0:
            self.salt = checksum
        self.offset += ALIGNMENT_BYTES + length
        self.checksum = checksum

    def seal(self, front: bytes | memoryview, offset: int) -> int:
        """Return the checksum for the record header at `offset`. `front` holds the header's other fields."""
        return crc32(_OFFSET.pack(offset), crc32(front, self.salt))


def scan(data: bytes) -> Scan:
    """Parse a file's records, stopping at the end or at the first invalid record."""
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
    """Yield the records in `data`, which was read from a file starting at `chain.offset`.

    Trailing zeros are ignored. Raise ValueError if a record is corrupt.
    """
    view = memoryview(data)
    begin = chain.offset
    used = len(data.rstrip(b"\0"))
    while (position := chain.offset - begin) < used:
        if not any(view[position : position + ALIGNMENT_BYTES]):
            raise ValueError(f"corrupt at offset {chain.offset}: the header is zero; expected a record")
        found = _read(view, chain, used, begin)
        if isinstance(found, Damage):
            raise ValueError(f"corrupt at offset {found.offset}: {found.text}")
        yield found


def scan_one(data: bytes) -> tuple[Record, int]:
    """Return a file's first record and its end offset. Raise ValueError if the record is invalid."""
    chain = Chain()
    found = _read(memoryview(data), chain, len(data))
    if isinstance(found, Damage):
        raise ValueError(f"no valid record at offset 0: {found.text}")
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
    """Parse the record at the chain's offset and advance the chain, or return the damage found there.

    `begin` is the file offset at which `view` starts.
    """
    offset = chain.offset
    position = offset - begin
    start = position + ALIGNMENT_BYTES
    if start > len(view):
        return Damage(offset, True, f"truncated header: {len(view) - position} of {ALIGNMENT_BYTES} bytes")
    length, kind, checksum, seal = _HEADER.unpack_from(view, position)
    if not length | kind | checksum | seal:
        return _blank_header(view, chain)
    # Verify the header before trusting its length; a corrupt length could pass for a truncated write.
    expected = chain.seal(view[position : position + _FRONT.size], offset)
    if seal != expected:
        return Damage(offset, False, f"header checksum is {seal:08x}; expected {expected:08x}")
    record_type = _TYPES.get(kind >> 24)
    if record_type is None or length % ALIGNMENT_BYTES or not length:
        return Damage(offset, False, f"invalid record of type {kind >> 24} and length {length}")
    payload = view[start : start + length]
    if len(payload) < length:
        return Damage(offset, True, f"truncated payload: {len(payload)} of {length} bytes")
    before = chain.checksum
    expected = crc32(payload, before)
    if expected != checksum:
        return _bad_payload(payload, chain, kind & 0xFFFFFF, used, f"{expected:08x}; expected {checksum:08x}")
    chain.advance(length, checksum)
    return Record(offset, record_type, payload[: -payload[-1]], before)


def _blank_header(view: memoryview, chain: Chain) -> Damage:
    """Decide whether an all-zero record header followed by data is a torn write or corruption.

    It counts as a torn write only if no later record exists.
    """
    offset = chain.offset
    sector_end = offset - offset % SECTOR_BYTES + SECTOR_BYTES
    if any(view[offset:sector_end]):
        return Damage(offset, False, "header is zero, but its sector is not; expected both or neither")
    for position in range(sector_end, len(view) - ALIGNMENT_BYTES + 1, ALIGNMENT_BYTES):
        front = view[position : position + _FRONT.size]
        (seal,) = _SEAL.unpack_from(view, position + _FRONT.size)
        if seal == chain.seal(front, position):
            return Damage(
                offset, False, f"header is zero; expected a record, because one follows at {position}"
            )
    return Damage(offset, True, "the sector of the header was not written")


def _bad_payload(payload: memoryview, chain: Chain, blanks: int, used: int, found: str) -> Damage:
    """Classify a checksum mismatch. It is a torn write only if the last record is missing a sector."""
    start = chain.offset + ALIGNMENT_BYTES
    lost = _blank_sectors(bytes(payload), chain.offset) - blanks
    if lost > 0 and used <= start + len(payload):
        return Damage(chain.offset, True, f"{lost} sectors of {len(payload)} bytes of payload were not written")
    return Damage(chain.offset, False, f"payload of {len(payload)} bytes has checksum {found}")


def _blank_sectors(padded: bytes, offset: int) -> int:
    """Count the all-zero sectors in the payload of a record that starts at `offset`.

    The part in the header's sector does not count, because the disk wrote it together with the header.
    """
    first = -(offset + ALIGNMENT_BYTES) % SECTOR_BYTES
    chunks = (padded[at : at + SECTOR_BYTES] for at in range(first, len(padded), SECTOR_BYTES))
    return sum(chunk == _BLANK[: len(chunk)] for chunk in chunks)

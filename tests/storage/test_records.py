"""The record format: detection of cut, changed and zeroed bytes (STORE-3 to STORE-8)."""

from itertools import pairwise
from random import Random
from struct import pack, unpack_from
from zlib import crc32

import pytest

from casty.storage.records import SECTOR_BYTES, Chain, Damage, Record, RecordType, scan, scan_one


def written(*payloads: bytes) -> bytes:
    """Return the bytes of a segment file with these payloads, the first of which is its header."""
    chain = Chain()
    types = [RecordType.SEGMENT] + [RecordType.CHANGES] * (len(payloads) - 1)
    return b"".join(chain.append(kind, payload) for kind, payload in zip(types, payloads, strict=True))


def payloads_in(data: bytes) -> list[bytes]:
    return [bytes(record.payload) for record in scan(data).records]


def damage_in(data: bytes) -> Damage:
    damage = scan(data).damage
    assert damage is not None
    return damage


def offsets_in(data: bytes) -> list[int]:
    """Return the offset of each record in an undamaged file, followed by the offset of its end."""
    found = scan(data)
    assert found.damage is None
    return [*(record.offset for record in found.records), found.chain.offset]


def zeroed(data: bytes, start: int, end: int) -> bytes:
    return data[:start] + bytes(end - start) + data[end:]


def flipped(data: bytes, at: int, bit: int) -> bytes:
    return data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]


SMALL = written(b"header", b"one" * 7, b"two" * 50, b"three" * 3)
LARGE = written(b"header", b"1" * 700, Random(1).randbytes(2600))
"""A file whose last record begins in the middle of a sector and spans six sectors."""


def test_a_record_is_laid_out_as_the_specification_says() -> None:
    """[STORE-3] A record holds its length, type, blank count, checksum, seal, payload and padding, in network
    order.
    """
    data = written(b"head", b"0123456789abcdef")
    first, second = data[:32], data[32:]
    assert first[16:] == b"head" + b"\x0c" * 12
    assert second[16:] == b"0123456789abcdef" + b"\x10" * 16
    assert unpack_from("!IB", first) == (16, ord("L"))
    assert unpack_from("!IB", second) == (32, ord("W"))
    assert first[5:8] == second[5:8] == b"\0\0\0"
    checksum = crc32(first[16:])
    assert unpack_from("!I", first, 8) == (checksum,)
    assert unpack_from("!I", second, 8) == (crc32(first[16:] + second[16:]),)
    assert unpack_from("!I", first, 12) == (crc32(first[:12] + pack("!Q", 0)),)
    assert unpack_from("!I", second, 12) == (crc32(first[16:] + second[:12] + pack("!Q", 32)),)


def test_records_round_trip() -> None:
    """[STORE-3] Payloads of every length from 0 to 49 cover every amount of padding."""
    payloads = [bytes([n]) * n for n in range(50)]
    data = written(*payloads)
    assert payloads_in(data) == payloads
    assert scan(data).chain.offset == len(data)


def test_a_scan_can_be_continued_by_an_append() -> None:
    """[STORE-3] A scan ends with the same checksum chain that the writer had."""
    chain = scan(SMALL).chain
    more = SMALL + chain.append(RecordType.CHANGES, b"four")
    assert payloads_in(more) == [*payloads_in(SMALL), b"four"]


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
def test_truncated_file_is_torn_at_the_start_of_its_last_record(data: bytes) -> None:
    """[STORE-6] A last record that is shorter than its declared length is torn, and the records before it are
    intact.
    """
    offsets = offsets_in(data)
    for number, (start, end) in enumerate(pairwise(offsets)):
        for size in range(start, end):
            found = scan(data[:size])
            assert [record.offset for record in found.records] == offsets[:number]
            assert found.chain.offset == start
            if any(data[start:size]):  # If only zeros remain, the record counts as never written.
                assert found.damage is not None
                assert (found.damage.offset, found.damage.torn) == (start, True)
            else:
                assert found.damage is None


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
@pytest.mark.parametrize("room", [0, 600], ids=["to the end", "with room"])
def test_any_flipped_bit_is_corruption(data: bytes, room: int) -> None:
    """[STORE-7] A flipped bit anywhere, even in the last record, is reported with the offset of its record."""
    offsets = offsets_in(data)
    for start, end in pairwise(offsets):
        for at in range(start, end):
            for bit in range(8) if data is SMALL else (at % 8,):
                damage = damage_in(flipped(data, at, bit) + bytes(room))
                assert (damage.offset, damage.torn) == (start, False)


def test_zeros_after_the_last_record_are_free_space() -> None:
    """[STORE-5] Any number of trailing zeros is valid, because files are preallocated with zeros."""
    for count in (1, 15, 16, 17, 511, 512, 5000):
        assert scan(SMALL + bytes(count)).damage is None
        assert payloads_in(SMALL + bytes(count)) == payloads_in(SMALL)


def sectors_of(data: bytes, start: int) -> list[tuple[int, int]]:
    """Return the (start, end) offsets of the whole and partial sectors from `start` to the end of `data`."""
    edges = [start, *range(start - start % SECTOR_BYTES + SECTOR_BYTES, len(data), SECTOR_BYTES), len(data)]
    return list(pairwise(edges))


@pytest.mark.parametrize("room", [0, 600], ids=["to the end", "with room"])
def test_a_last_record_without_some_of_its_sectors_is_torn(room: int) -> None:
    """[STORE-6] The record is torn whichever sectors are missing, including the one that holds its header."""
    start = offsets_in(LARGE)[-2]
    sectors = sectors_of(LARGE, start)
    assert len(sectors) > 1
    for choice in range(1, 2 ** len(sectors)):
        data = LARGE
        for number, (first, last) in enumerate(sectors):
            if choice >> number & 1:
                data = zeroed(data, first, last)
        found = scan(data + bytes(room))
        assert found.chain.offset == start
        if choice + 1 < 2 ** len(sectors):
            assert found.damage is not None
            assert (found.damage.offset, found.damage.torn) == (start, True)
        else:
            assert found.damage is None  # None of the record was written, so there is nothing to truncate.


def test_an_older_record_without_some_of_its_sectors_is_corrupt() -> None:
    """[STORE-7] Each record is synced before the next is written, so one that has a successor
    cannot be torn.
    """
    data = LARGE + scan(LARGE).chain.append(RecordType.CHANGES, b"later" * 200)
    start = offsets_in(LARGE)[-2]
    sectors = sectors_of(LARGE, start)[:-1]  # The last sector also holds the next record's header.
    assert sectors
    for first, last in sectors:
        damage = damage_in(zeroed(data, first, last))
        assert (damage.offset, damage.torn) == (start, False)


def test_a_zero_header_in_a_sector_that_is_not_zero_is_corrupt() -> None:
    """[STORE-7] Sector writes are atomic, so no crash can zero only a part of a sector."""
    start = offsets_in(LARGE)[-2]
    damage = damage_in(zeroed(LARGE, start, start + 16))
    assert (damage.offset, damage.torn) == (start, False)


def test_a_payload_of_zeros_is_not_taken_for_lost_sectors() -> None:
    """[STORE-4] The header counts the sectors that are meant to be zeros, so damage near them is still
    corruption.
    """
    for zeros in (511, 512, 1023, 5000):
        data = written(b"header", b"a" * 333 + bytes(zeros) + b"z" * 333)
        start = offsets_in(data)[-2]
        assert scan(data).damage is None
        for at in (*range(start + 16, start + 64), len(data) - 20):
            damage = damage_in(flipped(data, at, 0))
            assert (damage.offset, damage.torn) == (start, False)
        lost = sectors_of(data, start)[-1]
        assert damage_in(zeroed(data, *lost)).torn


def test_a_record_that_was_lost_repeated_or_moved_is_corruption() -> None:
    """[STORE-3] The checksums are chained, and each record's seal covers its offset."""
    first, second = written(b"header", b"same"), written(b"header", b"same", b"same")
    start = len(first)
    record, repeated = first[start - 32 :], second[start:]
    header = first[: start - 32]
    for data in (header + repeated, first + record, header + bytes(32) + record):
        assert not damage_in(data).torn


def test_record_from_another_file_is_rejected() -> None:
    """[STORE-3] The checksum of a file's first record feeds into the checksums of all later records."""
    mine, other = written(b"header of a", b"payload"), written(b"header of b", b"payload")
    damage = damage_in(mine[:32] + other[32:])
    assert (damage.offset, damage.torn) == (32, False)


def test_records_embedded_in_a_payload_are_not_mistaken_for_real_ones() -> None:
    """[STORE-6] Records embedded in a payload are not valid at that offset, even when the outer
    header is lost.
    """
    start = offsets_in(LARGE)[-2]
    data = LARGE[:start]
    chain = scan(data).chain
    data += chain.append(RecordType.CHANGES, b"." * 500 + LARGE + LARGE)
    assert damage_in(zeroed(data, *sectors_of(data, start)[0])).torn


def sealed(length: int, kind: int) -> bytes:
    """Return a record with a valid seal and the given length and type, which need not be valid."""
    front = pack("!III", length, kind << 24, 0)
    return front + pack("!I", crc32(front + pack("!Q", 0))) + bytes([16]) * 32


@pytest.mark.parametrize(("length", "kind"), [(16, 0x58), (17, ord("L")), (0, ord("L"))])
def test_invalid_record_header_is_corruption(length: int, kind: int) -> None:
    """[STORE-3] A record must have a known type, and a length that is a positive multiple of 16."""
    damage = damage_in(sealed(length, kind))
    assert (damage.offset, damage.torn) == (0, False)
    assert f"record of type {kind} and length {length}" in damage.text


def test_leading_record_is_readable_despite_trailing_data() -> None:
    """[STORE-14] The header record of a snapshot file may be followed by arbitrary data."""
    record, end = scan_one(written(b"header") + b"data")
    assert (record.type, bytes(record.payload), end) == (RecordType.SEGMENT, b"header", 32)
    with pytest.raises(ValueError, match="no valid record at offset 0: truncated header: 15 of 16 bytes"):
        scan_one(written(b"header")[:15])


def test_record_that_overflows_its_length_field_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """[STORE-3] The refusal leaves the checksum chain unchanged, so the next record is still valid."""
    monkeypatch.setattr("casty.storage.records.PAYLOAD_BYTES_MAX", 64)
    chain = Chain()
    with pytest.raises(ValueError, match="record of 80 bytes is too large; the limit is 64"):
        chain.append(RecordType.SEGMENT, bytes(64))
    assert chain == Chain()


def test_scanned_records_report_their_offset_type_and_payload() -> None:
    """STORE-3."""
    first, second = scan(written(b"header", b"one")).records
    assert first == Record(0, RecordType.SEGMENT, memoryview(b"header"))
    assert second == Record(32, RecordType.CHANGES, memoryview(b"one"), before=crc32(b"header" + b"\n" * 10))

"""Tests of the file formats in a backup archive, and of reading damaged or hostile files."""

import contextlib
import errno
import gzip
import hashlib
import tracemalloc
import zlib
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from casty.archive import chains
from casty.errors import UnusableStorageError
from casty.raft.types import Entry, EntryKind, Index, Snapshot, Term
from casty.storage import snapshots
from tests.archive.faulty_bucket import FaultyBucket

BACKUP_FILE = Path(__file__).parents[1] / "compatibility" / "v0_4.backup"
SNAPSHOT, _ = snapshots.parse_header(BACKUP_FILE.read_bytes())
CLUSTER = SNAPSHOT.configuration.cluster_id.hex()
CHAIN = f"1798588800000-{CLUSTER}-main-0000002a"
SEGMENT = f"{CHAIN}/log-00000000000000000008"
START_MARKER = f"{CHAIN}/anchor"
BACKUP = f"{CHAIN}/backup.casty.gz"
ENTRIES = [Entry(Term(3), EntryKind.NOOP, b""), Entry(Term(3), EntryKind.COMMAND, b"hi")]
ENCODED = bytes.fromhex("0000000000000003 01 00000000 0000000000000003 02 00000002 6869")


def framed(name: str, body: bytes, version: int = 1) -> bytes:
    """Return the bytes of the archive file `name`: a header and `body`, compressed with gzip.

    This follows the manual's description of the format, and uses no code under test.
    """
    return gzip.compress(b"castyarc" + version.to_bytes(4) + hashlib.sha256(name.encode()).digest() + body)


def read_backup(bucket: FaultyBucket) -> tuple[Snapshot, bytes]:
    snapshot, data = chains.read_backup(bucket, CHAIN)
    return snapshot, b"".join(data)


def read_segment(bucket: FaultyBucket) -> chains.Segment:
    return chains.read_segment(bucket, CHAIN, 8)


def read_start_marker(bucket: FaultyBucket) -> chains.StartMarker:
    return chains.read_start_marker(bucket, CHAIN)


@pytest.fixture
def bucket() -> FaultyBucket:
    """Return a bucket with one backup and its log in archive format 1, which every later release must read."""
    bucket = FaultyBucket()
    last = SNAPSHOT.last_included_index
    marker = (last - 1).to_bytes(8) + last.to_bytes(8) + SNAPSHOT.size.to_bytes(8)
    marker += hashlib.sha256(ENCODED).digest()
    bucket.objects[START_MARKER] = framed(START_MARKER, marker)
    bucket.objects[BACKUP] = gzip.compress(BACKUP_FILE.read_bytes())
    bucket.objects[SEGMENT] = framed(SEGMENT, (5).to_bytes(8) + ENCODED)
    return bucket


def test_format_1_is_as_documented(bucket: FaultyBucket) -> None:
    """The code reads and writes archive files as the manual describes. Format 2 only has a new number.

    Old archives therefore stay readable, and `gunzip` turns an archived backup into an ordinary backup file.
    """
    assert chains.chains_in(bucket) == [chains.Chain(CHAIN, 1798588800000, CLUSTER, "main")]
    assert read_segment(bucket) == (ENTRIES, 5)
    last = SNAPSHOT.last_included_index
    assert read_start_marker(bucket) == (last - 1, last, SNAPSHOT.size, chains.digest_of(ENTRIES))
    snapshot, data = read_backup(bucket)
    assert snapshot == snapshots.read_file(BACKUP_FILE)[0]

    written = FaultyBucket()
    chains.write_start_marker(written, CHAIN, read_start_marker(bucket))
    chains.write_backup(written, CHAIN, snapshot, [data])
    chains.write_segment(written, CHAIN, Index(8), ENTRIES, 5)
    for name, content in bucket.objects.items():
        expected = gzip.decompress(content).replace(b"castyarc\0\0\0\1", b"castyarc\0\0\0\2")
        if name.endswith(chains.BACKUP):
            assert read_backup(written) == (snapshot, data)
        else:
            assert gzip.decompress(written.objects[name]) == expected


@pytest.mark.parametrize(
    ("name", "read"), [(START_MARKER, read_start_marker), (SEGMENT, read_segment), (BACKUP, read_backup)]
)
def test_damage_is_refused_or_harmless(
    bucket: FaultyBucket, name: str, read: Callable[[FaultyBucket], object]
) -> None:
    """[ACTOR-128] A truncated or extended archive file is refused, and a flipped bit never yields wrong data.

    A flipped bit may go unnoticed only if it changes nothing, as in an unused field of the gzip header.
    """
    random = Random(0)
    original = bucket.objects[name]
    expected = read(bucket)
    for _ in range(100):
        at = random.randrange(len(original))
        for damaged in (original[:at], original + original[: at + 1]):
            bucket.objects[name] = damaged
            with pytest.raises(UnusableStorageError, match=name):
                read(bucket)
        flipped = bytearray(original)
        flipped[at] ^= 1 << random.randrange(8)
        bucket.objects[name] = bytes(flipped)
        with contextlib.suppress(UnusableStorageError):
            assert read(bucket) == expected


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (framed(SEGMENT, bytes(8) + ENCODED, version=4), "upgrade Casty"),
        (framed(f"{CHAIN}/log-00000000000000000009", bytes(8) + ENCODED), "another name"),
        (framed(SEGMENT, b""), "0 entries"),
        (framed(SEGMENT, bytes(8)), "0 entries"),
        (framed(SEGMENT, bytes(8) + ENCODED[:-1]), "entries end at"),
        (framed(SEGMENT, bytes(16) + b"\x03" + bytes(4)), "unknown kind"),
        (framed(SEGMENT, bytes(16) + b"\x02\xff\xff\xff\xff"), "entries end at"),
        (gzip.compress(b"something else"), "not a file of a Casty archive"),
    ],
    ids=["newer", "renamed", "no body", "no entries", "short", "kind", "huge length", "foreign"],
)
def test_segment_with_a_valid_checksum_is_still_validated(
    bucket: FaultyBucket, content: bytes, problem: str
) -> None:
    """[ACTOR-128] A log segment that is valid gzip is still refused if it is malformed, renamed or too new."""
    bucket.objects[SEGMENT] = content
    with pytest.raises(UnusableStorageError, match=problem):
        read_segment(bucket)


@pytest.mark.extended
@pytest.mark.parametrize(("name", "read"), [(SEGMENT, read_segment), (BACKUP, read_backup)])
def test_decompression_bomb_is_refused_in_bounded_memory(
    bucket: FaultyBucket, name: str, read: Callable[[FaultyBucket], object]
) -> None:
    """A small archive file that expands to a gigabyte of zeros is refused without using much memory."""
    compressor = zlib.compressobj(wbits=31)
    start = compressor.compress(gzip.decompress(bucket.objects[name])) + compressor.flush(zlib.Z_FULL_FLUSH)
    megabyte = compressor.compress(bytes(1 << 20)) + compressor.flush(zlib.Z_FULL_FLUSH)
    bucket.objects[name] = start + megabyte * 1024
    tracemalloc.start()
    try:
        with pytest.raises(UnusableStorageError, match=r"expands to more|is longer"):
            read(bucket)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2 * chains.SEGMENT_BYTES_MAX


@pytest.mark.parametrize(("after", "problem"), [(5, "missing, but later segments exist"), (8, "already has")])
def test_segments_must_follow_each_other(bucket: FaultyBucket, after: int, problem: str) -> None:
    """[ACTOR-128] Reading an archived log fails if a segment leaves a gap or overlaps the entries before it."""
    with pytest.raises(UnusableStorageError, match=problem):
        list(chains.read_log(bucket, CHAIN, after))


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (bytes(55), "it has 55 bytes; expected 56"),
        (bytes(56), "from 0 to 0"),
        ((9).to_bytes(8) + (7).to_bytes(8) + bytes(40), "from 9 to 7"),
        ((1).to_bytes(8) + (1 << 40).to_bytes(8) + bytes(40), "from 1 to 1099511627776"),
    ],
    ids=["short", "entry 0", "backwards", "huge range"],
)
def test_malformed_start_marker_is_refused_but_its_backup_is_readable(
    bucket: FaultyBucket, body: bytes, problem: str
) -> None:
    """[ACTOR-128] A start marker that is valid gzip is still validated, and its damage costs no data."""
    expected = read_backup(bucket)
    bucket.objects[START_MARKER] = framed(START_MARKER, body)
    with pytest.raises(UnusableStorageError, match=problem):
        read_start_marker(bucket)
    assert read_backup(bucket) == expected


def test_backup_is_read_without_its_start_marker_after_a_bad_sector_but_not_in_an_outage(
    bucket: FaultyBucket,
) -> None:
    """[ACTOR-129] A passing outage must not skip the check that a backup belongs to its chain."""
    expected = read_backup(bucket)
    error = OSError(errno.EIO, "Input/output error")

    def fail_for_start_marker(operation: str, name: str) -> None:
        if name == START_MARKER:
            raise error

    bucket.before = fail_for_start_marker
    assert read_backup(bucket) == expected
    error = OSError("the bucket is down")
    with pytest.raises(OSError, match="the bucket is down"):
        read_backup(bucket)


def test_backup_that_is_another_kind_of_file_is_damaged(bucket: FaultyBucket) -> None:
    """[ACTOR-128] The error names the file, so that a restore can report it."""
    bucket.objects[BACKUP] = gzip.compress(b"-- a database dump\n" * 10)
    with pytest.raises(UnusableStorageError, match=f"{BACKUP}: damaged"):
        read_backup(bucket)


def test_records_of_ownership_keep_the_format_that_every_release_reads():
    """A replaced cluster that could not read the new owner's record would go on writing to the archive."""
    written = FaultyBucket()
    chains.write_object(written, "owner-0000000001/record", [b"owner"])
    assert gzip.decompress(written.objects["owner-0000000001/record"]).startswith(b"castyarc\0\0\0\1")

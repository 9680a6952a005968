"""Tests of backups that are stored in several pieces, and of what their interruption leaves behind."""

import asyncio
import gzip
from collections.abc import Iterator
from random import Random

import pytest

from casty.archive import chains
from casty.errors import UnusableStorageError
from casty.storage import snapshots
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import URL, complete_chains, contents, setup_notes, write
from tests.archive.test_chains import BACKUP, BACKUP_FILE, CHAIN, SNAPSHOT, read_backup

DATA = b"".join(snapshots.read_file(BACKUP_FILE)[1])


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chains, "BACKUP_PIECE_BYTES", 100)


def pieces_in(bucket: FaultyBucket) -> list[str]:
    return sorted(name for name in bucket.objects if "/backup-" in name)


def test_pieces_of_any_size_join_to_an_ordinary_backup_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chains, "BACKUP_PIECE_BYTES", 1 << 30)
    whole = FaultyBucket()
    chains.write_backup(whole, CHAIN, SNAPSHOT, [DATA])
    assert list(whole.objects) == [BACKUP]
    size = len(whole.objects[BACKUP])
    for piece_bytes in (7, size - 1, size):
        monkeypatch.setattr(chains, "BACKUP_PIECE_BYTES", piece_bytes)
        bucket = FaultyBucket()
        chains.write_backup(bucket, CHAIN, SNAPSHOT, [DATA])
        assert read_backup(bucket) == (SNAPSHOT, DATA)
        joined = b"".join(bucket.objects[name] for name in pieces_in(bucket))
        assert gzip.decompress(joined) == snapshots.header_of(SNAPSHOT, 7) + DATA


def test_any_missing_piece_is_named_before_the_data_is_read(bucket: FaultyBucket) -> None:
    """[ACTOR-129] Retention and the leader read only the header, and must not trust such a chain."""
    chains.write_backup(bucket, CHAIN, SNAPSHOT, [DATA])
    assert len(pieces_in(bucket)) > 1
    for name in pieces_in(bucket):
        piece = bucket.objects.pop(name)
        with pytest.raises(UnusableStorageError, match=f"{name}: missing"):
            chains.read_backup(bucket, CHAIN)
        bucket.objects[name] = piece[::-1]
        with pytest.raises(UnusableStorageError, match="damaged"):
            read_backup(bucket)
        bucket.objects[name] = piece


def test_retried_requests_complete_the_backup(bucket: FaultyBucket) -> None:
    def find_name_taken() -> None:
        raise FileExistsError

    bucket.after_create = find_name_taken
    chains.write_backup(bucket, CHAIN, SNAPSHOT, [DATA])
    assert read_backup(bucket) == (SNAPSHOT, DATA)


def test_backup_whose_last_response_is_lost_keeps_its_pieces(bucket: FaultyBucket) -> None:
    def lose_last_response() -> None:
        if BACKUP in bucket.objects:
            raise TimeoutError

    bucket.after_create = lose_last_response
    with pytest.raises(TimeoutError):
        chains.write_backup(bucket, CHAIN, SNAPSHOT, [DATA])
    assert read_backup(bucket) == (SNAPSHOT, DATA)


@pytest.mark.parametrize("may_delete", [True, False])
def test_damaged_snapshot_is_streamed_but_never_completes_its_chain(
    bucket: FaultyBucket, may_delete: bool
) -> None:
    """[ACTOR-126] The pieces are deleted if possible, and a failure of that does not hide the cause."""
    size = 1 << 20

    def wrong_data() -> Iterator[bytes]:
        yield Random(0).randbytes(size)
        assert pieces_in(bucket), "the upload must not hold the whole backup in memory"

    if not may_delete:
        bucket.fail("remove")
    with pytest.raises(UnusableStorageError, match="checksum"):
        chains.write_backup(bucket, CHAIN, SNAPSHOT._replace(size=size), wrong_data())
    assert BACKUP not in bucket.objects
    assert bool(bucket.objects) != may_delete


@pytest.mark.extended
async def test_pieces_that_an_outage_leaves_behind_expire(cluster: Cluster, bucket: FaultyBucket) -> None:
    """[ACTOR-127] They are gone a day later, although no request to delete them got through at the time."""

    def fail_after_first_piece(operation: str, name: str) -> None:
        if pieces_in(bucket):
            raise OSError("the bucket is down")

    bucket.before = fail_after_first_piece
    system = await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(3)
    bucket.heal()
    (abandoned,) = chains.chains_in(bucket)
    assert pieces_in(bucket) == [chains.piece_name(abandoned.name, 1)]
    assert complete_chains(bucket) == []

    await asyncio.sleep(10)
    await cluster.advance(days=1)
    await write(system, "a note")
    await asyncio.sleep(15)
    assert bucket.names(abandoned.name) == []
    assert b"a note" in contents(bucket)

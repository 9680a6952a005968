"""Tests that every storage backend for backups (`Bucket`) must pass, run here on a local directory.

`tests/archive/s3` runs the same tests against an S3 server.
"""

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from casty.archive.bucket import Bucket, open_bucket

pytestmark = pytest.mark.real_time

MIB: Final = 1 << 20
LARGE_MIB: Final = 17
"""A size for which object storage needs several requests."""


def read(bucket: Bucket, name: str) -> bytes:
    return b"".join(bucket.read(name))


@pytest.fixture
def bucket(tmp_path: Path) -> Bucket:
    return open_bucket(str(tmp_path))


@pytest.fixture
def missing_bucket(tmp_path: Path) -> Bucket:
    return open_bucket(str(tmp_path / "missing"))


def test_create_refuses_a_taken_name(bucket: Bucket) -> None:
    bucket.create("chain/part", b"first")
    with pytest.raises(FileExistsError):
        bucket.create("chain/part", b"second")
    assert read(bucket, "chain/part") == b"first"


def test_exactly_one_of_several_concurrent_creates_succeeds(bucket: Bucket) -> None:
    def try_to_create(data: bytes) -> bool:
        try:
            bucket.create("chain/part", data)
        except FileExistsError:
            return False
        return True

    candidates = [bytes([number]) * 1000 for number in range(8)]
    with ThreadPoolExecutor(len(candidates)) as pool:
        outcomes = list(pool.map(try_to_create, candidates))
    assert outcomes.count(True) == 1
    assert read(bucket, "chain/part") == candidates[outcomes.index(True)]


@pytest.mark.parametrize("size", [0, 1, LARGE_MIB * MIB + 1])
def test_object_is_read_back_in_bounded_chunks(bucket: Bucket, size: int) -> None:
    data = random.Random(size).randbytes(size)
    bucket.create("chain/backup", data)
    chunks = list(bucket.read("chain/backup"))
    is_intact = b"".join(chunks) == data  # pytest would take minutes to print a difference
    assert is_intact
    assert all(len(chunk) <= 8 * MIB for chunk in chunks)


def test_discard_deletes_one_object_and_can_be_repeated(bucket: Bucket) -> None:
    for name in ("b/1", "b/10"):
        bucket.create(name, b"data")
    for _ in range(2):
        bucket.discard("b/1")
        assert bucket.names("b") == ["10"]
    with pytest.raises(FileNotFoundError):
        read(bucket, "b/1")


def test_names_are_sorted_and_belong_to_one_folder(bucket: Bucket) -> None:
    assert bucket.names() == []
    for name in ("b/2", "b/10", "a/3", "b-longer/4"):
        bucket.create(name, b"")
    assert bucket.names() == ["a", "b", "b-longer"]
    assert bucket.names("b") == ["10", "2"]
    assert bucket.names("c") == []


def test_remove_deletes_one_folder_and_can_be_repeated(bucket: Bucket) -> None:
    for name in ("b/1", "b/2", "b/3", "b-longer/1"):
        bucket.create(name, b"data")
    for _ in range(2):
        bucket.remove("b")
        assert bucket.names("b") == []
    assert read(bucket, "b-longer/1") == b"data"


def test_missing_bucket_is_neither_empty_nor_created(missing_bucket: Bucket) -> None:
    with pytest.raises(OSError, match="missing") as raised:
        missing_bucket.create("chain/part", b"data")
    assert not isinstance(raised.value, FileExistsError)
    with pytest.raises(FileNotFoundError, match="does not exist; create"):
        missing_bucket.names()

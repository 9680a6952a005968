"""Tests the storage backend for backups (`Bucket`) against a real S3 server.

Most of the tests come from `test_bucket_contract.py`, which runs them on a directory.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from casty.archive.bucket import Bucket, open_bucket
from tests.archive.s3.seaweedfs import SeaweedFS
from tests.archive.test_bucket_contract import (
    MIB,
    test_create_refuses_a_taken_name,
    test_exactly_one_of_several_concurrent_creates_succeeds,
    test_missing_bucket_is_neither_empty_nor_created,
    test_names_are_sorted_and_belong_to_one_folder,
    test_remove_deletes_one_folder_and_can_be_repeated,
    test_unfinished_upload_is_invisible_and_its_failure_stores_nothing,
    test_upload_is_read_back_in_bounded_chunks,
)

# Pytest collects the imported tests here too, with the fixtures below.
__all__ = [
    "test_create_refuses_a_taken_name",
    "test_exactly_one_of_several_concurrent_creates_succeeds",
    "test_missing_bucket_is_neither_empty_nor_created",
    "test_names_are_sorted_and_belong_to_one_folder",
    "test_remove_deletes_one_folder_and_can_be_repeated",
    "test_unfinished_upload_is_invisible_and_its_failure_stores_nothing",
    "test_upload_is_read_back_in_bounded_chunks",
]

pytestmark = [pytest.mark.real_time, pytest.mark.slow]


@pytest.fixture
def bucket(url: str) -> Bucket:
    return open_bucket(url)


@pytest.fixture
def missing_bucket(url: str) -> Bucket:
    return open_bucket("s3://missing/shop")


def test_failed_upload_leaves_no_parts_on_the_server(url: str, seaweedfs: SeaweedFS) -> None:
    def chunks() -> Iterator[bytes]:
        yield from [bytes(MIB)] * 2
        assert len(seaweedfs.list_unfinished_uploads()) == len(before) + 1
        raise LookupError

    before = seaweedfs.list_unfinished_uploads()
    with pytest.raises(LookupError):
        open_bucket(url).upload("chain/backup", chunks())
    assert seaweedfs.list_unfinished_uploads() == before


def test_folder_with_more_objects_than_one_response_holds(url: str) -> None:
    """A folder with 1,010 objects is listed and deleted completely.

    S3 lists or deletes at most 1,000 objects in one request, and a day's log can have several times as many.
    """
    bucket = open_bucket(url)
    names = [f"log-{number:04}" for number in range(1010)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: bucket.create(f"chain/{name}", b""), names))
    assert bucket.names("chain") == names
    bucket.remove("chain")
    assert bucket.names("chain") == []

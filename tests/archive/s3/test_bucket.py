"""Tests the storage backend for backups (`Bucket`) against a real S3 server.

Most of the tests come from `test_bucket_contract.py`, which runs them on a directory.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

from casty.archive.bucket import Bucket, open_bucket
from tests.archive.test_bucket_contract import (
    test_create_refuses_a_taken_name,
    test_discard_deletes_one_object_and_can_be_repeated,
    test_exactly_one_of_several_concurrent_creates_succeeds,
    test_missing_bucket_is_neither_empty_nor_created,
    test_names_are_sorted_and_belong_to_one_folder,
    test_object_is_read_back_in_bounded_chunks,
    test_remove_deletes_one_folder_and_can_be_repeated,
)

# Pytest collects the imported tests here too, with the fixtures below.
__all__ = [
    "test_create_refuses_a_taken_name",
    "test_discard_deletes_one_object_and_can_be_repeated",
    "test_exactly_one_of_several_concurrent_creates_succeeds",
    "test_missing_bucket_is_neither_empty_nor_created",
    "test_names_are_sorted_and_belong_to_one_folder",
    "test_object_is_read_back_in_bounded_chunks",
    "test_remove_deletes_one_folder_and_can_be_repeated",
]

pytestmark = [pytest.mark.real_time, pytest.mark.slow]


@pytest.fixture
def bucket(url: str) -> Bucket:
    return open_bucket(url)


@pytest.fixture
def missing_bucket(url: str) -> Bucket:
    return open_bucket("s3://missing/shop")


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

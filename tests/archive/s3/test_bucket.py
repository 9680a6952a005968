"""The contract of `Bucket`, against a real S3 server."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from casty.archive.bucket import Bucket, open_bucket
from tests.archive.s3.seaweedfs import SeaweedFS
from tests.archive.test_bucket_contract import MIB, BucketContract

pytestmark = [pytest.mark.real_time, pytest.mark.slow]


class TestS3(BucketContract):
    @pytest.fixture
    def bucket(self, url: str) -> Bucket:
        return open_bucket(url)

    @pytest.fixture
    def missing_bucket(self, url: str) -> Bucket:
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
    """S3 lists or deletes at most 1,000 objects in one request, and a day's chain has several times as many."""
    bucket = open_bucket(url)
    names = [f"log-{number:04}" for number in range(1010)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: bucket.create(f"chain/{name}", b""), names))
    assert bucket.names("chain") == names
    bucket.remove("chain")
    assert bucket.names("chain") == []

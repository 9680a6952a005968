"""Tests that a restore downloads several archive files at once, but holds only a few chunks in memory."""

import asyncio
from collections.abc import Iterator

import pytest

from casty.archive import chains
from casty.archive.read_ahead import MAX_DOWNLOADS, read_ahead
from casty.base.threads import run_in_thread
from casty.raft.types import Entry, EntryKind, Term
from tests.archive.faulty_bucket import FaultyBucket

CHAIN = chains.new_chain(0, "ab", chains.MAIN, 0).name


async def test_reading_a_log_takes_a_fraction_of_its_round_trips() -> None:
    bucket = FaultyBucket()
    log = [[Entry(Term(1), EntryKind.COMMAND, bytes([number]))] for number in range(64)]
    for first, entries in enumerate(log, 1):
        chains.write_segment(bucket, CHAIN, first, entries)
    bucket.delay(1, "read")
    loop = asyncio.get_running_loop()
    started = loop.time()
    assert await run_in_thread(lambda: list(chains.read_log(bucket, CHAIN, 0))) == log
    assert loop.time() - started < len(log) / 10


async def test_slow_reader_holds_one_chunk_of_a_few_objects() -> None:
    downloaded: list[str] = []

    class LargeObjects(FaultyBucket):
        def read(self, name: str) -> Iterator[bytes]:
            for _ in range(3):
                downloaded.append(name)
                yield name.encode()

    objects = read_ahead(LargeObjects(), map(str, range(1000)))
    chunks = await run_in_thread(next, objects)
    await asyncio.sleep(60)
    assert sorted(map(int, downloaded)) == list(range(MAX_DOWNLOADS))
    assert list(chunks) == [b"0"] * 3


async def test_failed_download_is_retried_and_raises_only_in_its_turn() -> None:
    bucket = FaultyBucket()
    bucket.objects = {"a": b"a", "b": b"b"}
    bucket.fail()
    objects = read_ahead(bucket, ["a", "b", "missing"])
    first = await run_in_thread(next, objects)
    await asyncio.sleep(1)
    bucket.heal()
    assert list(first) == [b"a"]
    assert list(next(objects)) == [b"b"]
    with pytest.raises(FileNotFoundError):
        list(next(objects))

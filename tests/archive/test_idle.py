"""Tests of continuous backup in a cluster that is idle, or whose only writes are lease renewals.

They also cover two background tasks: erasing deleted data from the members' disks, and checking that the
current backup and the log after it (a *chain*) can still be restored.
"""

import asyncio
from itertools import pairwise

import pytest

import casty
from casty.archive import chains, decisions, schedule
from casty.archive.renewals import is_renewal
from casty.cluster.system import parts_of
from casty.raft.types import Entry, EntryKind, Millis, Term
from casty.replicated.store.state_machine import Batch, Writes
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import (
    URL,
    compact,
    complete_chains,
    contents,
    leader_status,
    setup_notes,
    write,
)


async def hold_lease(cluster: Cluster, duration: float = 10.0) -> None:
    """Start a background task on the leader that acquires a lease and keeps renewing it."""

    async def hold(system: casty.DistributedActorSystem) -> None:
        async with system.lease("printer", duration=duration):
            await asyncio.Event().wait()

    async def start(system: casty.DistributedActorSystem) -> None:
        parts_of(system).node.create_task(hold(system))

    await cluster.run_on(await cluster.leader(), start)


def archived_entries(bucket: FaultyBucket) -> list[Entry]:
    """Return the log entries that follow the archive's only backup. The log must have no gap."""
    (chain,) = chains.chains_in(bucket)
    base = chains.read_start_marker(bucket, chain.name).last
    return [entry for segment in chains.read_log(bucket, chain.name, base) for entry in segment]


async def erase(cluster: Cluster) -> None:
    await cluster.run_on(await cluster.leader(), lambda system: parts_of(system).engine.erasure.run())


@pytest.mark.parametrize(
    ("keys", "ranges", "expected"),
    [
        ({b"a$lease/a": b"record", b"a$lease/b": b"record"}, [], True),
        ({b"a$lease/a": b"record", b"k": b"token"}, [], False),
        ({b"a$lease/a": None}, [], False),
        ({b"a$lease/a": b"record", b"anotes/a": b"record"}, [], False),
        ({b"a$lease/a": b"record"}, [(b"r", b"s")], False),
    ],
    ids=["renewals", "grant", "release", "another actor", "deleted range"],
)
def test_batch_with_any_other_change_is_a_write(
    keys: dict[bytes, bytes | None], ranges: list[tuple[bytes, bytes]], expected: bool
) -> None:
    """[ACTOR-124] A log entry counts as a lease renewal only if it changes nothing else."""
    writes = Writes()
    writes.keys = keys
    writes.ranges = ranges
    batch = Batch(b"", bytes(16), Millis(1), writes)
    assert is_renewal(Entry(Term(1), EntryKind.COMMAND, batch.encode())) is expected


@pytest.mark.extended
@pytest.mark.parametrize("trigger", ["write", "shutdown", "many entries", "few kept entries", "erasure"])
async def test_renewals_are_deferred_but_never_omitted(
    cluster: Cluster, bucket: FaultyBucket, trigger: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-124] Lease renewals alone cause no upload at first, but they all reach the archive later.

    They are uploaded with the next other write, at shutdown, before deleted data is erased from the disk, or
    once many have accumulated.
    """
    if trigger == "many entries":
        monkeypatch.setattr(schedule, "SEGMENT_ENTRIES", 20)
    kept_entries = 100 if trigger == "few kept entries" else 5000
    system = await cluster.start(1, setup_notes, archive=URL, kept_entries=kept_entries)
    await asyncio.sleep(2)
    await hold_lease(cluster)
    await asyncio.sleep(11)
    stored = set(bucket.objects)
    for _ in range(30):
        await asyncio.sleep(1)
        assert (await leader_status(cluster)).age == 0
    assert set(bucket.objects) == stored

    if trigger == "write":
        await write(system, "a note")
        await asyncio.sleep(11)
    elif trigger == "shutdown":
        await cluster.stop(await cluster.leader())
    elif trigger == "erasure":
        await erase(cluster)
        await asyncio.sleep(3)
    else:
        await asyncio.sleep(22)
        await compact(cluster)
    commands = [entry for entry in archived_entries(bucket) if entry.kind is EntryKind.COMMAND]
    assert sum(map(is_renewal, commands)) >= 15
    batches = [Batch.decode(entry.data) for entry in commands]
    assert all(later.previous == earlier.revision for earlier, later in pairwise(batches))


async def test_renewals_are_not_deferred_if_compaction_would_drop_them(
    cluster: Cluster, bucket: FaultyBucket
) -> None:
    """[ACTOR-124] `kept_entries` is below the smallest number of entries that is uploaded early."""
    await cluster.start(1, setup_notes, archive=URL, kept_entries=2)
    await asyncio.sleep(2)
    await hold_lease(cluster)
    await asyncio.sleep(11)
    stored = set(bucket.objects)
    await asyncio.sleep(11)
    assert set(bucket.objects) > stored


@pytest.mark.extended
async def test_renewals_make_no_daily_chain_due(
    cluster: Cluster, bucket: FaultyBucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-124] Lease renewals alone cause no daily backup, even after a change of leader.

    Acquiring the lease causes one, and so does the next ordinary write. The test shortens a day to 20 seconds.
    """
    monkeypatch.setattr(decisions, "CHAIN_MS", 20_000)
    monkeypatch.setattr(schedule, "SEGMENT_ENTRIES", 3)
    system = await cluster.start(3, setup_notes, archive=URL)
    await asyncio.sleep(2)
    await hold_lease(cluster)
    await asyncio.sleep(45)
    _, idle = chains.chains_in(bucket)
    assert chains.segment_indexes(bucket.names(idle.name))

    leader = await cluster.leader()
    await cluster.run_on(leader, lambda system: system.transfer_leadership())
    await asyncio.sleep(5)
    assert await cluster.leader() != leader
    assert chains.chains_in(bucket)[-1] == idle

    await write(system, "a note")
    await asyncio.sleep(12)
    assert complete_chains(bucket)[-1] > idle


@pytest.mark.extended
async def test_erasure_waits_only_briefly_for_a_hanging_archive(cluster: Cluster, bucket: FaultyBucket) -> None:
    """[ACTOR-125] Erasing deleted data from the disk waits a few seconds for a hanging upload, then goes on."""
    system = await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(2)
    bucket.delay(1000, "create")
    await write(system, "a note")
    await erase(cluster)
    file_erasure = parts_of(cluster.systems[await cluster.leader()]).engine.file_erasure
    await asyncio.sleep(3)
    assert file_erasure.status()["index"] == 0
    await asyncio.sleep(6)
    assert file_erasure.status()["index"] > 0


@pytest.mark.extended
@pytest.mark.parametrize("damage", ["missing segment", "damaged segment", "damaged backup", "none"])
async def test_chain_that_cannot_be_restored_is_replaced(
    cluster: Cluster, bucket: FaultyBucket, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-125] The leader uploads a new backup if the current one, or a segment of its log, is unreadable.

    If all files are intact, it takes no new backup, and a new leader reads each segment only once.
    """
    monkeypatch.setattr(schedule, "LISTING_SECONDS", 5.0)
    monkeypatch.setattr(schedule, "SEGMENT_SECONDS", 1.0)
    system = await cluster.start(1, setup_notes, archive=URL)
    for number in range(3):
        await asyncio.sleep(2)
        await write(system, f"note {number}")
    await asyncio.sleep(2)
    (chain,) = chains.chains_in(bucket)
    segment = chains.segment_name(chain.name, chains.segment_indexes(bucket.names(chain.name))[1])
    reads: list[str] = []
    bucket.before = lambda operation, name: reads.append(name) if operation == "read" else None
    if damage == "missing segment":
        del bucket.objects[segment]
    elif damage == "damaged backup":
        bucket.objects[f"{chain.name}/{chains.BACKUP}"] = b"damaged"
    else:
        await cluster.kill(leader := await cluster.leader())
        if damage == "damaged segment":
            bucket.objects[segment] = b"damaged"
        await cluster.restart(leader)
    await asyncio.sleep(12)
    if damage == "none":
        assert chains.chains_in(bucket) == [chain]
        assert reads.count(segment) == 1
    else:
        assert len(complete_chains(bucket)) == 2
    assert b"note 2" in contents(bucket)

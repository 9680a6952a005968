"""Tests of which old backups are deleted from an archive, also after another cluster has taken it over.

A *chain* is one full backup and the log after it. A *timeline* is the period in which one cluster owns the
archive.
"""

import asyncio
from random import Random

import pytest

from casty.archive import chains, decisions, retention, schedule
from casty.archive.calls import BucketCalls
from casty.archive.chains import MAIN, Chain, StartMarker
from casty.archive.decisions import DAY_MS
from casty.archive.expiry import Expiry
from casty.archive.records import OwnerRecords
from casty.archive.timelines import History, OwnerId, RestorePoint
from casty.cluster.system import parts_of
from casty.raft.types import Entry, EntryKind, Index, Term
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import URL, complete_chains, setup_notes, write
from tests.archive.test_idle import erase


def test_retention_keeps_every_restorable_time_and_the_newest_chains() -> None:
    """[ACTOR-127] A backup is deleted only if no restore to a time in the retention period needs it.

    With a retention of N days, the newest N backups stay even if the clock is far ahead. Unfinished backups are
    deleted after a day.
    """
    random = Random(0)
    for _ in range(300):
        now = random.choice([10, 100]) * DAY_MS
        days = random.randint(1, 7)
        listed = sorted(chains.new_chain(random.randrange(10 * DAY_MS), "ab", MAIN, each) for each in range(16))
        complete = {listed[-1], *random.sample(listed, random.randint(1, 12))}
        ordered = sorted(complete)

        needed = retention.needed_chains(complete, now, days)
        expired = retention.expired_chains(listed, complete, needed, now)

        older = [chain for chain in ordered if chain.time <= now - days * DAY_MS]
        assert complete.intersection(expired) == set(older[:-1]) - set(ordered[-days:])
        abandoned = {chain for chain in listed if chain.time <= now - DAY_MS} - complete
        assert set(expired) - complete == abandoned


class Owners:
    """A builder for a backup archive that changes owners through `--take-over`.

    Every backup that it adds is a copy of the one in `real`, dated one day after the previous backup.
    """

    def __init__(self, real: FaultyBucket) -> None:
        (chain,) = chains.chains_in(real)
        self.bucket = FaultyBucket()
        self.records = OwnerRecords(self.bucket)
        self.owner = OwnerId(chain.cluster)
        self.end = chains.read_start_marker(real, chain.name).last
        self._backup = real.objects[f"{chain.name}/{chains.BACKUP}"]
        self._marker: StartMarker = chains.read_start_marker(real, chain.name)
        self._days = 0

    def add_chains(self, count: int) -> list[Chain]:
        added: list[Chain] = []
        for _ in range(count):
            self._days += 1
            chain = chains.new_chain(self._days * DAY_MS, self.owner.cluster, MAIN, 0)
            chains.write_start_marker(self.bucket, chain.name, self._marker)
            self.bucket.objects[f"{chain.name}/{chains.BACKUP}"] = self._backup
            added.append(chain)
        return added

    def take_over(self, restored_from: RestorePoint | None) -> None:
        self.records.take_over(self.records.list_archive().current, self.owner, restored_from)


@pytest.fixture
async def owners(cluster: Cluster, bucket: FaultyBucket) -> Owners:
    system = await cluster.start(1, setup_notes, archive=URL)
    await write(system, "a note")
    await asyncio.sleep(2)
    return Owners(bucket)


async def expire(cluster: Cluster, owners: Owners, current: Chain) -> list[Chain]:
    """Delete the expired backups of `owners`, on day 100 and with a retention of two days.

    `current` is the backup whose log the leader is extending. Return the earlier owners' backups that are
    reported as kept beyond the retention period.
    """

    async def run(system: object) -> list[Chain]:
        expiry = Expiry(parts_of(cluster.systems[leader]).node, owners.bucket, BucketCalls(), days=2)
        for _ in range(2):  # records follow their chains in the next round
            await expiry.run(current, 100 * DAY_MS, None)
        return await expiry.kept_chains(History(current.cluster, MAIN))

    leader = await cluster.leader()
    return await cluster.run_on(leader, run)


@pytest.mark.parametrize(
    ("case", "kept_count"),
    [
        ("restored from the end", 0),
        ("restored from an earlier entry", 1),
        ("not restored", 1),
        ("old owner still running", 1),
        ("successor without a chain", 1),
        ("last chain damaged", 3),
        ("end of an overlapping chain damaged", 3),
        ("conflict", 3),
    ],
)
async def test_last_chain_of_an_earlier_owner_stays_unless_it_was_continued(
    cluster: Cluster, owners: Owners, case: str, kept_count: int
) -> None:
    """[ACTOR-127] The last backup of an archive's earlier owner is kept unless the next owner has all its data.

    That requires a restore from the very end of its log. The files that describe an owner stay in the archive
    for as long as one of its backups does.
    """
    owners.take_over(None)
    timeline = owners.records.list_archive().current
    earlier = owners.add_chains(3)
    end = owners.end - 1 if case == "restored from an earlier entry" else owners.end
    owners.take_over(None if case == "not restored" else RestorePoint(earlier[-1].name, Index(end)))
    if case == "old owner still running":
        owners.records.mark_outlived(timeline, owners.owner)
    elif case == "successor without a chain":
        owners.take_over(None)
    elif case == "last chain damaged":
        owners.bucket.objects[f"{earlier[-1].name}/{chains.BACKUP}"] = b"damaged"
    elif case == "end of an overlapping chain damaged":
        owners.bucket.objects[chains.segment_name(earlier[1].name, end + 1)] = b""
        chains.write_segment(owners.bucket, earlier[2].name, end + 1, [Entry(Term(1), EntryKind.COMMAND, b"")])
    elif case == "conflict":
        owners.records.mark_conflict(timeline, owners.owner)
    own = owners.add_chains(3)

    kept = await expire(cluster, owners, own[-1])

    assert kept == earlier[3 - kept_count :]
    listing = owners.records.list_archive()
    assert list(listing.chains) == [*kept, *own[1:]]
    assert set(listing.record_folders.values()) == {listing.current.number, *([1] if kept else [])}
    assert all(listing.timeline_of(chain) == timeline for chain in kept)


@pytest.mark.parametrize("case", ["conflict", "second cluster", "taken over"])
async def test_nothing_expires_unless_the_leader_is_the_undisputed_owner(
    cluster: Cluster, owners: Owners, case: str
) -> None:
    """[ACTOR-127] A leader deletes no old backup unless its cluster is clearly the archive's only writer.

    Here a clone has been reported, a second cluster has stored a backup, or the archive has been taken over.
    """
    own = owners.add_chains(4)
    if case == "conflict":
        owners.records.mark_conflict(owners.records.list_archive().current, owners.owner)
    elif case == "second cluster":
        owners.bucket.objects[f"{chains.new_chain(1, 'ab', MAIN, 0).name}/{chains.BACKUP}"] = b""
    else:
        owners.take_over(None)
    before = dict(owners.bucket.objects)
    await expire(cluster, owners, own[-1])
    assert owners.bucket.objects == before


async def test_last_chain_stays_after_the_next_timeline_has_expired(cluster: Cluster, owners: Owners) -> None:
    """[ACTOR-127] The last backup of an archive's first owner stays even after the second owner's has expired.

    The third cluster to own the archive was restored from the second, but none was restored from the first.
    """
    (first,) = owners.add_chains(1)
    owners.take_over(None)
    (second,) = owners.add_chains(1)
    owners.take_over(RestorePoint(second.name, owners.end))
    third = owners.add_chains(3)

    for _ in range(2):  # the first time removes the second owner's chain and record
        assert await expire(cluster, owners, third[-1]) == [first]
    assert chains.chains_in(owners.bucket) == [first, *third[-2:]]


async def test_damaged_chain_is_not_one_of_the_newest(cluster: Cluster, owners: Owners) -> None:
    """[ACTOR-127] [ACTOR-129] A damaged backup does not count among the newest backups, which never expire.

    An older, intact backup is kept as well.
    """
    own = owners.add_chains(4)
    owners.bucket.objects[f"{own[2].name}/{chains.BACKUP}"] = b"damaged"
    await expire(cluster, owners, own[-1])
    assert chains.chains_in(owners.bucket) == own[1:]


@pytest.mark.extended
async def test_erased_data_leaves_the_archive_of_an_idle_cluster(
    cluster: Cluster, bucket: FaultyBucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-127] After erasing data, even an idle cluster takes daily backups until the older ones expire.

    Then it stops taking them. The test shortens a day to 20 seconds.
    """
    monkeypatch.setattr(decisions, "DAY_MS", 20_000)
    monkeypatch.setattr(decisions, "CHAIN_MS", 20_000)
    monkeypatch.setattr(schedule, "LISTING_SECONDS", 2.0)
    system = await cluster.start(1, setup_notes, archive=URL, archive_days=3)
    await asyncio.sleep(2)
    await write(system, "a note")
    await asyncio.sleep(5 * 20)
    before = complete_chains(bucket)
    assert len(before) == 2

    await erase(cluster)
    await asyncio.sleep((3 + 2) * 20)
    after = complete_chains(bucket)
    assert len(after) == 3
    assert set(after).isdisjoint(before)
    await asyncio.sleep(2 * 20)
    assert complete_chains(bucket) == after

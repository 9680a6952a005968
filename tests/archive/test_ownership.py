"""Tests that only the cluster which owns a backup archive may write to it.

They cover changing the owner with `take-over`, copied data directories, two clusters that write at once, and
the diverged histories that Casty 0.5 left in archives.
"""

import asyncio
import re
import shlex
import shutil
from pathlib import Path

import pytest

import casty
from casty.archive import chains, retention
from casty.archive.bucket import Bucket, Folder
from casty.archive.chains import Chain
from casty.archive.records import OwnerRecords
from casty.archive.timelines import Listing, OwnerId, RestorePoint
from casty.base import platform
from casty.base.disk import Disk
from casty.cli.main import main
from casty.raft.types import Entry, EntryKind, Index, Term
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import (
    URL,
    Notes,
    compact,
    complete_chains,
    contents,
    leader_status,
    setup_notes,
    status_of,
    write,
)

OTHER = OwnerId("ab" * 16)


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> FaultyBucket:
    bucket = FaultyBucket()
    monkeypatch.setattr(platform.Platform, "open_bucket", staticmethod(lambda url: bucket))
    return bucket


def listing_of(bucket: Bucket) -> Listing:
    return OwnerRecords(bucket).list_archive()


def take_over(bucket: Bucket, owner: OwnerId) -> None:
    OwnerRecords(bucket).take_over(listing_of(bucket).current, owner)


def follow_advice(bucket: Bucket, error: str | None) -> None:
    """Make the owner that an error's `take-over` command names the owner of the archive.

    Assert that the error warns against doing so by mistake before it gives the command.
    """
    assert error is not None
    warning, _, arguments = error.partition("casty backup take-over ")
    assert "do not take the archive over" in warning
    take_over(bucket, OwnerId.parse(arguments.split()[-1]))


def add_foreign_segment(bucket: Bucket, chain: Chain) -> None:
    """Append one entry to the archived log of `chain`, as a running copy of the same cluster would."""
    base = chains.read_start_marker(bucket, chain.name).last
    last = base + sum(map(len, chains.read_log(bucket, chain.name, base)))
    chains.write_segment(bucket, chain.name, last + 1, [Entry(Term(1), EntryKind.COMMAND, b"a clone's")])


def add_foreign_chain(bucket: FaultyBucket, time: int, cluster: str, lineage: str = chains.MAIN) -> Chain:
    """Store an empty backup that appears to come from another writer, and return the `Chain` that names it.

    It records no log entries, so no leader can tell whether it matches its own log.
    """
    chain = chains.new_chain(time, cluster, lineage, 0)
    chains.write_start_marker(bucket, chain.name, chains.StartMarker(Index(2), Index(1), 0, bytes(32)))
    bucket.objects[f"{chain.name}/{chains.BACKUP}"] = b""
    return chain


@pytest.mark.extended
async def test_replaced_owner_serves_without_archiving_until_it_takes_the_archive_back(
    cluster: Cluster, bucket: FaultyBucket
) -> None:
    """[ACTOR-125] [ACTOR-126] A cluster whose archive was taken over accepts writes, but archives none.

    Its status recommends a `take-over` command, after which those writes are archived.
    """
    system = await cluster.start(3, setup_notes, archive=URL)
    await asyncio.sleep(2)
    assert OwnerRecords(bucket).count_members(listing_of(bucket).current) == 3
    take_over(bucket, OTHER)
    await write(system, "after the take-over")
    await asyncio.sleep(12)
    await cluster.stop(leader := await cluster.leader())
    await cluster.restart(leader)
    await asyncio.sleep(12)
    status = await leader_status(cluster)
    assert (status.chain, status.needs_take_over) == (None, True)
    assert (status.age or 0) > 5
    assert b"after the take-over" not in contents(bucket)
    assert listing_of(bucket).outlived == {0}

    follow_advice(bucket, status.error)
    await asyncio.sleep(12)
    assert [status_of(member).error for member in cluster.systems.values()] == [None] * 3
    listing = listing_of(bucket)
    (chain,) = listing.chains_of(listing.current)
    assert b"after the take-over" in contents(bucket, chain)


async def test_take_over_before_the_start_marker_leaves_no_data_in_the_new_timeline(
    cluster: Cluster, bucket: FaultyBucket
) -> None:
    """[ACTOR-126] If the archive is taken over just as the leader begins a backup, no backup is stored.

    The leader reports that the archive belongs to another cluster.
    """

    def take_over_before_marker(operation: str, name: str) -> None:
        if operation == "create" and name.endswith(chains.START_MARKER):
            bucket.heal()
            take_over(bucket, OTHER)

    bucket.before = take_over_before_marker
    await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(3)
    assert "belongs to another cluster" in ((await leader_status(cluster)).error or "")
    assert not listing_of(bucket).stored


@pytest.mark.extended
@pytest.mark.parametrize("evidence", ["segment", "chain"])
async def test_divergence_stops_the_leader_until_a_take_over(
    cluster: Cluster, bucket: FaultyBucket, evidence: str
) -> None:
    """[ACTOR-126] A leader that finds a clone's data in its archive stops archiving until `take-over`.

    It records this conflict in the bucket, even if the first attempts fail and its log is compacted meanwhile.
    A restart does not make it resume.
    """

    def refuse_marks(operation: str, name: str) -> None:
        if name.startswith("conflict"):
            raise OSError("the bucket is down")

    system = await cluster.start(1, setup_notes, archive=URL, kept_entries=0)
    await asyncio.sleep(2)
    (chain,) = complete_chains(bucket)
    if evidence == "segment":
        add_foreign_segment(bucket, chain)
    else:
        add_foreign_chain(bucket, chain.time + 1, chain.cluster)
    before = complete_chains(bucket)
    bucket.before = refuse_marks
    await write(system, "production's")
    await asyncio.sleep(12)
    await compact(cluster)
    bucket.heal()
    await asyncio.sleep(12)
    assert listing_of(bucket).conflicts == {0}

    await cluster.kill(leader := await cluster.leader())
    await cluster.restart(leader)
    await asyncio.sleep(12)
    assert complete_chains(bucket) == before
    follow_advice(bucket, (await leader_status(cluster)).error)
    await asyncio.sleep(12)
    assert (await leader_status(cluster)).error is None
    assert b"production's" in contents(bucket)


@pytest.mark.parametrize("cause", ["conflict", "second cluster", "damaged record"])
async def test_ambiguous_archive_is_extended_but_fails_the_status_and_keeps_everything(
    cluster: Cluster, bucket: FaultyBucket, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-126] [ACTOR-127] If an archive's owner is unclear, the leader reports an error.

    It keeps archiving, and deletes nothing. After the operator runs `take-over`, the error clears within
    seconds, even in an idle cluster.
    """
    system = await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(2)
    (chain,) = complete_chains(bucket)
    if cause == "conflict":
        OwnerRecords(bucket).mark_conflict(listing_of(bucket).current, OwnerId(chain.cluster))
    elif cause == "second cluster":
        add_foreign_chain(bucket, chain.time + 1, OTHER.cluster)
    else:
        bucket.objects["owner-0000000001/record"] = b"damaged"
    with monkeypatch.context() as patch:
        expiries: list[object] = []
        patch.setattr(retention, "expired_chains", lambda *arguments: expiries.append(arguments))
        await write(system, "a note")
        await asyncio.sleep(12)
        assert not expiries
    status = await leader_status(cluster)
    assert (status.chain, status.age, status.needs_take_over) == (chain.name, 0, True)
    assert b"a note" in contents(bucket, chain)

    follow_advice(bucket, status.error)
    await asyncio.sleep(12)
    assert (await leader_status(cluster)).error is None
    listing = listing_of(bucket)
    assert not listing.is_ambiguous(listing.current)
    assert listing.chains_of(listing.current) == complete_chains(bucket)[-1:]


@pytest.mark.extended
async def test_archive_with_forks_is_extended_only_after_a_take_over(cluster, bucket):
    """[ACTOR-126] The leader does not guess which of several histories with its cluster id is its own."""
    system = await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(2)
    (chain,) = complete_chains(bucket)
    add_foreign_chain(bucket, chain.time + 1, chain.cluster, "fork0123abcd")
    await asyncio.sleep(12)
    await write(system, "a note")
    await asyncio.sleep(12)
    status = await leader_status(cluster)
    assert status.needs_take_over
    assert b"a note" not in contents(bucket, chain)

    follow_advice(bucket, status.error)
    await asyncio.sleep(60)
    assert (await leader_status(cluster)).error is None
    assert b"a note" in contents(bucket, complete_chains(bucket)[-1])


@pytest.mark.extended
@pytest.mark.real_time
@pytest.mark.parametrize("keeps_inodes", [False, True], ids=["copy", "clone"])
async def test_copy_of_a_directory_writes_only_after_a_take_over(
    keeps_inodes: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-124] [ACTOR-126] A node on a copied data directory archives nothing until `take-over` is run.

    A directory that was only renamed keeps archiving, even if its node runs for just one write.
    """
    if keeps_inodes:
        monkeypatch.setattr(Disk, "inode", lambda disk, path: 1)
    archive = tmp_path / "archive"
    archive.mkdir()
    bucket = Folder(archive)

    async def run(directory: str, note: str) -> str | None:
        async with casty.embedded(tmp_path / directory, setup_notes, archive=archive) as system:
            await write(system, note)
        return status_of(system).error

    await run("data", "shared")
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    (tmp_path / "data").rename(tmp_path / "renamed")
    await run("renamed", "original 1")
    error = await run("copy", "copied 1")
    await run("renamed", "original 2")
    assert "nothing is being archived" in caplog.text
    assert b"original 2" in contents(bucket)
    assert b"copied" not in contents(bucket)
    assert listing_of(bucket).conflicts == ({0} if keeps_inodes else set())

    follow_advice(bucket, error)
    await run("copy", "copied 2")
    await run("renamed", "original 3")
    assert b"copied 2" in contents(bucket)
    assert b"original" not in contents(bucket)


@pytest.mark.extended
@pytest.mark.real_time
async def test_take_over_by_cluster_id_allows_inode_numbers_to_change(tmp_path: Path) -> None:
    """[ACTOR-126] If `take-over` names only a cluster and no data directory, copies of it may archive too.

    The test runs a node on three successive copies of the directory, whose files have new inode numbers.
    """
    archive = tmp_path / "archive"
    archive.mkdir()
    bucket = Folder(archive)
    for number in range(3):
        async with casty.embedded(tmp_path / str(number), setup_notes, archive=archive) as system:
            await write(system, f"note {number}")
        assert f"note {number}".encode() in contents(bucket)
        shutil.copytree(tmp_path / str(number), tmp_path / str(number + 1))
        if number == 0:
            take_over(bucket, OwnerId(complete_chains(bucket)[0].cluster))


@pytest.mark.parametrize("is_simultaneous", [False, True])
def test_only_one_of_two_racing_take_overs_succeeds(is_simultaneous: bool) -> None:
    """[ACTOR-126] If two clusters take over from the same owner, the second fails and the first wins."""
    bucket = FaultyBucket()
    chain = add_foreign_chain(bucket, 5, "cd" * 16)
    after = listing_of(bucket).current
    source = RestorePoint(chain.name, Index(7))

    def win(operation: str = "create", name: str = "") -> None:
        if operation == "create":
            bucket.heal()
            OwnerRecords(bucket).take_over(after, OTHER, source)

    if is_simultaneous:
        bucket.before = win
    else:
        win()
    with pytest.raises(casty.UnusableStorageError, match="another cluster has taken over"):
        OwnerRecords(bucket).take_over(after, OwnerId("ef" * 16))
    listing = listing_of(bucket)
    assert listing.current == (1, OTHER, 6, source, None)
    assert listing.timeline_of(chain) == after


@pytest.mark.parametrize(
    "record",
    [
        b"",
        b"\xff",
        b"[" * 3000,
        b" " * 5000,
        b'{"owner": "x", "start_time": 1, "restored_from": null}',
        f'{{"owner": "{OTHER}", "restored_from": null}}'.encode(),
        f'{{"owner": "{OTHER}", "start_time": 0, "restored_from": null}}'.encode(),
        f'{{"owner": "{OTHER}", "start_time": 1, "restored_from": ["../other", 7]}}'.encode(),
    ],
    ids=["empty", "not text", "nested", "large", "bad id", "no time", "bad time", "bad chain"],
)
def test_malformed_record_makes_its_timeline_ambiguous(record: bytes) -> None:
    """[ACTOR-126] If the file that names an archive's owner is malformed, the owner counts as unclear.

    The archive does not count as empty, even without any backup.
    """
    bucket = FaultyBucket()
    chains.write_object(bucket, "owner-0000000001/record", [record])
    listing = listing_of(bucket)
    assert listing.is_ambiguous(listing.current)
    assert not listing.is_empty


def test_take_over_that_was_interrupted_before_its_record_changes_nothing(tmp_path: Path) -> None:
    """[ACTOR-126] A crash can leave the record's folder empty. The owner stays, and a retry succeeds."""
    bucket = Folder(tmp_path)
    take_over(bucket, OTHER)
    (tmp_path / "owner-0000000002").mkdir()
    listing = listing_of(bucket)
    assert listing.current.owner == OTHER
    assert not listing.is_ambiguous(listing.current)
    successor = OwnerId("ef" * 16)
    take_over(bucket, successor)
    assert listing_of(bucket).current.owner == successor


def test_take_over_is_refused_if_no_backup_could_be_dated_after_it() -> None:
    """[ACTOR-126] The refusal writes nothing, because the record would read as damaged."""
    bucket = FaultyBucket()
    add_foreign_chain(bucket, 10**13 - 1, "cd" * 16)
    objects = dict(bucket.objects)
    with pytest.raises(casty.UnusableStorageError, match="dated so late that none can follow it"):
        take_over(bucket, OTHER)
    assert bucket.objects == objects


def test_two_members_can_report_the_same_conflict() -> None:
    """[ACTOR-126] The second report is not an archive failure."""
    bucket = FaultyBucket()
    take_over(bucket, OTHER)
    timeline = listing_of(bucket).current
    for _ in range(2):
        OwnerRecords(bucket).mark_conflict(timeline, OTHER)
        assert listing_of(bucket).is_ambiguous(timeline)


@pytest.mark.extended
@pytest.mark.real_time
@pytest.mark.platforms("linux", "darwin", reason="splits the advice as a POSIX shell does")
@pytest.mark.parametrize("case", ["copied files", "reverted volume", "no start marker", "damaged end"])
def test_node_that_has_lost_writes_gets_them_back_by_following_the_advice(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-126] A node with older data than its archive advises a restore, even if the chain is damaged."""
    if case != "copied files":
        monkeypatch.setattr(Disk, "inode", lambda disk, path: 1)
    data = tmp_path / "the data"
    archive = tmp_path / "the archive"
    archive.mkdir()

    async def run(note: str) -> tuple[object, str]:
        async with casty.embedded(data, setup_notes, archive=archive) as system:
            count = await system.ref("notes/a", Notes).ask(note)
        return count, status_of(system).error or ""

    asyncio.run(run("shared"))
    shutil.copytree(data, tmp_path / "older")
    asyncio.run(run("lost 1"))
    asyncio.run(run("lost 2"))
    data.rename(tmp_path / "lost")
    (tmp_path / "older").rename(data)
    last_segment = max(archive.glob("*/log-*"))
    intact = last_segment.read_bytes()
    if case == "no start marker":
        last_segment.with_name(chains.START_MARKER).unlink()
    elif case == "damaged end":
        last_segment.write_bytes(b"")

    _, error = asyncio.run(run("after the loss"))

    advice = re.search(r"do not take the archive over.*`casty (restore .*?)`.*casty backup take-over", error)
    assert advice is not None, error
    last_segment.write_bytes(intact)
    data.rename(tmp_path / "aside")
    assert main(shlex.split(advice[1])) == 0
    assert asyncio.run(run("restored")) == (4, "")
    assert b"lost 2" in contents(Folder(archive))

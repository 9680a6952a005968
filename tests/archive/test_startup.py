"""Tests that a new or restored cluster refuses to start if its archive holds another cluster's backups."""

import asyncio
import shlex
import shutil
from pathlib import Path

import pytest

import casty
from casty.archive import startup
from casty.base import platform
from casty.cli.main import main
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import URL, Notes, setup_notes


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> FaultyBucket:
    bucket = FaultyBucket()
    monkeypatch.setattr(platform.Platform, "open_bucket", staticmethod(lambda url: bucket))
    return bucket


async def add_note(directory: Path, archive: str | None = URL) -> int:
    """Start an embedded node in `directory`, add one note to an actor, stop, and return the number of notes."""
    async with casty.embedded(directory, setup_notes, archive=archive) as system:
        count: int = await system.ref("notes/a", Notes).ask("a note")
        return count


def restore(directory: Path, *options: str) -> None:
    assert main(["restore", URL, str(directory), "--node-id", "n1", *options]) == 0


async def test_lost_disk_is_refused_with_a_command_that_restores_it(
    bucket: FaultyBucket, tmp_path: Path
) -> None:
    """[ACTOR-130] [ACTOR-131] A node that lost its disk refuses to start empty.

    Its error gives a restore command that works. A staging copy would get the same error, so a warning about
    that comes before the command.
    """
    directory = tmp_path / "my data"
    await add_note(directory)
    shutil.rmtree(directory)
    with pytest.raises(casty.UnusableStorageError, match="already holds") as refusal:
        await add_note(directory)
    assert not directory.exists()
    warning, _, arguments = str(refusal.value).partition(": casty ")
    assert "staging copy" in warning
    assert "take-over" not in warning
    assert main(shlex.split(arguments)) == 0
    assert await add_note(directory) == 2


async def test_directory_with_files_but_no_data_counts_as_new(bucket: FaultyBucket, tmp_path: Path) -> None:
    """[ACTOR-130] A directory with only a lock file or an empty log counts as a new cluster.

    The node therefore refuses to start if the archive already holds backups.
    """
    await add_note(tmp_path / "lost")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "lock").touch()
    for _ in range(2):  # the first attempt leaves an empty log
        with pytest.raises(casty.UnusableStorageError, match="already holds"):
            await add_note(tmp_path / "data")


@pytest.mark.extended
@pytest.mark.parametrize("outage", ["fails", "hangs"])
async def test_unreadable_archive_stops_only_a_new_cluster(
    outage: str, bucket: FaultyBucket, tmp_path: Path
) -> None:
    """[ACTOR-130] If the archive cannot be read, a node with an empty data directory refuses to start.

    A restarted node and a restored node already have their data, so they do start.
    """
    await add_note(tmp_path / "old")
    restore(tmp_path / "restored")
    if outage == "fails":
        bucket.fail()
    else:
        bucket.delay(2 * startup.ANSWER_SECONDS, "names")
    with pytest.raises(casty.UnusableStorageError, match="cannot be read"):
        await add_note(tmp_path / "new")
    assert await add_note(tmp_path / "old") == 2
    assert await add_note(tmp_path / "restored") == 2


@pytest.mark.extended
async def test_restored_copy_refuses_only_its_first_start_on_the_archive(
    bucket: FaultyBucket, tmp_path: Path
) -> None:
    """[ACTOR-130] A node restored without `--take-over` refuses to use the archive on its first start.

    It can start without the archive, and after that also with it. Refused attempts do not count as a start, and
    change nothing in the archive.
    """
    await add_note(tmp_path / "production")
    stored = dict(bucket.objects)
    restore(tmp_path / "copy")
    for _ in range(2):
        with pytest.raises(casty.UnusableStorageError, match=r"staging copy.* casty backup take-over .* "):
            await add_note(tmp_path / "copy")
    assert bucket.objects == stored
    assert await add_note(tmp_path / "copy", archive=None) == 2
    assert await add_note(tmp_path / "copy") == 3


@pytest.mark.extended
async def test_empty_members_stay_unready_until_the_archive_is_empty(
    cluster: Cluster, bucket: FaultyBucket, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-130] [FORM-16] New members do not form a cluster while their archive holds another's backups.

    They stay unready and log a restore command. Once the archive is emptied, the cluster forms.
    """
    await add_note(tmp_path / "lost")
    starting = asyncio.create_task(cluster.start(3, setup_notes, archive=URL))
    await asyncio.sleep(8)
    assert ["archive is empty" in system.health().reason for system in cluster.systems.values()] == [True] * 3
    assert f"casty restore {URL}" in caplog.text
    bucket.objects.clear()
    system = await starting
    assert await system.ref("notes/a", Notes).ask("a note") == 1


@pytest.mark.extended
async def test_empty_member_joins_while_the_archive_is_down(
    cluster: Cluster, bucket: FaultyBucket, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-130] A member that lost its disk rejoins a running cluster even if the archive is unreachable.

    It logs no refusal, because it gets its data from the other members.
    """
    await cluster.start(3, setup_notes, archive=URL, replace_lost_disks=True)
    bucket.fail()
    await cluster.kill("n3")
    cluster.computers.hosts[cluster.computers.names.index("n3")].disk.replace()
    await cluster.restart("n3")
    await asyncio.sleep(10)
    assert cluster.systems["n3"].health().is_ready
    assert "refusing" not in caplog.text


@pytest.mark.extended
async def test_fencing_tokens_rise_after_a_restore_that_lacks_the_latest_renewals_and_grants(
    bucket: FaultyBucket, tmp_path: Path
) -> None:
    """[ACTOR-124] A lease granted after a restore has a higher fencing token than any from before it.

    That holds although the archive lacks a minute of renewals and the last grant.
    """
    async with casty.embedded(tmp_path / "lost", setup_notes, archive=URL) as system:
        async with system.lease("printer"):
            await asyncio.sleep(60)
        async with system.lease("printer") as lease:
            lost_token = lease.token
            archived = dict(bucket.objects)
    bucket.objects.clear()
    bucket.objects.update(archived)

    restore(tmp_path / "restored", "--take-over", "--resume")
    async with (
        casty.embedded(tmp_path / "restored", setup_notes, archive=URL) as system,
        system.lease("printer") as lease,
    ):
        assert lease.token > lost_token


@pytest.mark.extended
async def test_empty_members_stay_unready_until_the_archive_accepts_a_write(
    cluster: Cluster, bucket: FaultyBucket, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-130] New members do not form a cluster on a read-only bucket."""
    bucket.fail("create")
    starting = asyncio.create_task(cluster.start(3, setup_notes, archive=URL))
    await asyncio.sleep(8)
    assert [system.health().is_ready for system in cluster.systems.values()] == [False] * 3
    assert "could not store backups" in caplog.text
    bucket.heal()
    system = await starting
    assert await system.ref("notes/a", Notes).ask("a note") == 1

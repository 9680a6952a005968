"""Tests of archives in which an age rule has moved the older objects to cold storage."""

import asyncio
import shutil
from pathlib import Path

import pytest

import casty
from casty.archive import chains
from casty.cli.main import main
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import URL, complete_chains, contents, leader_status, setup_notes, status_of, write
from tests.archive.test_idle import erase
from tests.archive.test_startup import add_note, restore


async def fill(directory: Path) -> None:
    """Store two notes: one in a chain's backup, and one in its log."""
    for _ in range(2):
        await add_note(directory)


def freeze_records(bucket: FaultyBucket) -> None:
    bucket.cold = {name for name in bucket.objects if name.startswith(("owner-", "directories-", "probe/"))}


def delete_labels(bucket: FaultyBucket) -> None:
    """Leave the records as a release without labels has stored them."""
    for name in list(bucket.objects):
        if name.startswith(("owner-", "directories-")) and "." in name:
            del bucket.objects[name]


async def read_error(directory: Path) -> str:
    """Run the node in `directory` for a while, and return the archive's error in its status, if any."""
    async with casty.embedded(directory, setup_notes, archive=URL) as system:
        await asyncio.sleep(3)
        return status_of(system).error or ""


@pytest.mark.extended
@pytest.mark.parametrize("frozen", ["/", chains.BACKUP, chains.START_MARKER, chains.SEGMENT_PREFIX])
async def test_restarted_node_replaces_a_cold_chain(bucket: FaultyBucket, tmp_path: Path, frozen: str) -> None:
    """[ACTOR-125] [ACTOR-128] The new chain is restorable at once, whichever objects the rule has moved."""
    await fill(tmp_path / "data")
    bucket.cold = {name for name in bucket.objects if frozen in name}
    assert await read_error(tmp_path / "data") == ""
    assert len(complete_chains(bucket)) == 2
    restore(tmp_path / "restored", "--if-missing")
    assert await add_note(tmp_path / "restored", archive=None) == 3
    assert main(["backup", "list", URL]) == 0


@pytest.mark.extended
async def test_running_leader_replaces_a_chain_that_has_become_cold(
    cluster: Cluster, bucket: FaultyBucket
) -> None:
    """[ACTOR-125] A write after a long idle period goes to a warm chain."""
    system = await cluster.start(1, setup_notes, archive=URL)
    await asyncio.sleep(2)
    bucket.cold = set(bucket.objects)
    await write(system, "a late note")
    await asyncio.sleep(15)
    assert b"a late note" in contents(bucket)
    assert (await leader_status(cluster)).error is None


@pytest.mark.extended
async def test_cold_chain_blocks_a_restore_until_its_successor_has_caught_up(
    bucket: FaultyBucket, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] After a crash right behind a backup, the old chain may still be the longer one."""
    await fill(tmp_path / "data")
    bucket.cold = set(bucket.objects)
    await read_error(tmp_path / "data")
    del bucket.objects[f"{complete_chains(bucket)[-1].name}/{chains.CAUGHT_UP}"]
    assert main(["restore", URL, str(tmp_path / "restored"), "--node-id", "n1"]) == 78
    assert "cannot tell where the archive ends" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.parametrize("labeled_by", ["the take-over", "a member"])
async def test_cold_records_still_say_who_owns_the_archive(
    bucket: FaultyBucket, tmp_path: Path, labeled_by: str
) -> None:
    """[ACTOR-126] The owner archives and is restored without `--chain`, and its predecessor stays refused."""
    await fill(tmp_path / "old")
    restore(tmp_path / "new", "--take-over")
    if labeled_by == "a member":
        delete_labels(bucket)
        await read_error(tmp_path / "new")
    freeze_records(bucket)
    assert await add_note(tmp_path / "new") == 3
    assert "belongs to another cluster" in await read_error(tmp_path / "old")
    restore(tmp_path / "newest", "--if-missing", "--take-over")
    assert await add_note(tmp_path / "newest") == 4


@pytest.mark.extended
async def test_cold_owner_without_a_label_stops_neither_archiving_nor_a_restore_of_a_named_chain(
    bucket: FaultyBucket, tmp_path: Path
) -> None:
    """[ACTOR-126] The owner is then unknown, as if its record were damaged, and the status says so."""
    await fill(tmp_path / "old")
    restore(tmp_path / "new", "--take-over")
    await add_note(tmp_path / "new")
    delete_labels(bucket)
    freeze_records(bucket)
    assert await add_note(tmp_path / "new") == 4
    assert "cold storage" in await read_error(tmp_path / "new")
    restore(tmp_path / "newest", "--chain", complete_chains(bucket)[-1].name)
    assert await add_note(tmp_path / "newest", archive=None) == 5


@pytest.mark.extended
@pytest.mark.parametrize("has_label", [True, False])
async def test_copied_directory_is_recognized_although_its_record_is_cold(
    bucket: FaultyBucket, tmp_path: Path, has_label: bool
) -> None:
    """[ACTOR-126] Without a label, the first of the two to start counts as the original."""
    await fill(tmp_path / "data")
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    freeze_records(bucket)
    if not has_label:
        delete_labels(bucket)
        assert await read_error(tmp_path / "data") == ""
    assert "is a copy" in await read_error(tmp_path / "copy")
    assert await read_error(tmp_path / "data") == ""


@pytest.mark.extended
async def test_cold_chains_expire_on_time_after_an_erasure(cluster: Cluster, bucket: FaultyBucket) -> None:
    """[ACTOR-127] Cold chains neither stop retention, nor go before the period has ended."""
    system = await cluster.start(1, setup_notes, archive=URL, archive_days=3)
    await write(system, "a note")
    await asyncio.sleep(15)
    (first,) = complete_chains(bucket)
    await erase(cluster)
    for day in range(1, 7):
        bucket.cold = set(bucket.objects)
        await cluster.advance(days=1)
        await write(system, "a note")
        await asyncio.sleep(15)
        if day < 4:
            assert first in complete_chains(bucket)
    assert first not in complete_chains(bucket)

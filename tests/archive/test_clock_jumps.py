"""Tests that `casty restore --until TIME` is exact or refuses after a node's clock has jumped ahead."""

import asyncio
from pathlib import Path

import pytest

from casty import UnusableStorageError
from casty.archive.coverage import Target, millis_of
from casty.archive.restore import Replay
from casty.base.platform import Platform
from casty.testing import Cluster
from tests.archive.faulty_bucket import FaultyBucket
from tests.archive.notes import URL, setup_notes, write
from tests.archive.restoring import START, History, refusal, restored, until


def notes_in(bucket: FaultyBucket, target: Target) -> bytes:
    """Return the bytes of the backup and the log that a restore to `target` would write."""
    replay = Replay.of(bucket, target)
    return b"".join([*replay.backup(), *(entry.data for entries in replay.log() for entry in entries)])


@pytest.mark.extended
async def test_times_are_refused_until_the_real_clock_has_caught_up(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-128] After a clock jump, a restore refuses the period in which timestamps ran ahead of real time.

    Times before the jump can be restored, and so can times after the real clock has caught up. The restores run
    late enough that no timestamp in the archive is still in the future.
    """
    bucket = FaultyBucket()
    monkeypatch.setattr(Platform, "open_bucket", staticmethod(lambda url: bucket))
    system = await cluster.start(1, setup_notes, archive=URL)

    async def write_and_wait(note: str) -> int:
        await write(system, note)
        await asyncio.sleep(15)
        return millis_of(cluster.now)

    before = await write_and_wait("before the jump")
    await asyncio.sleep(1)
    await write_and_wait("also before")
    machine = cluster.computers.hosts[0]
    machine.wall_clock_offset += 100
    await write_and_wait("during the jump")
    machine.wall_clock_offset -= 100
    await asyncio.sleep(120)
    await write_and_wait("while ahead")
    ahead = await write_and_wait("still ahead")
    await cluster.advance(hours=1)
    caught_up = await write_and_wait("caught up")
    await asyncio.sleep(1)
    await write_and_wait("a mistake")

    notes = notes_in(bucket, Target(until=before))
    assert b"before the jump" in notes
    assert b"also before" not in notes
    with pytest.raises(UnusableStorageError, match=r"(?s)run ahead of the real ones.*--until-index \d+"):
        notes_in(bucket, Target(until=ahead))
    notes = notes_in(bucket, Target(until=caught_up))
    assert b"caught up" in notes
    assert b"a mistake" not in notes
    assert sum("/clock-" in name for name in bucket.objects) == 1


def test_change_that_is_dated_in_the_future_reveals_an_unrecorded_jump(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-128] `casty restore --until TIME` refuses if the first change after TIME is dated in the future.

    The clock must have jumped, so the error suggests `--until-index`. Earlier times and the end of the archive
    can still be restored.
    """
    history = History(tmp_path / "archive")
    for time in (1000, 2000, 3_600_000):
        history.change(time)
    history.write_chain(0, 1, [4])
    monkeypatch.setattr(Platform, "time", lambda self: START / 1000 + 60)
    assert restored(history, *until(1500))[0] == history.items_at(2)
    assert "--until-index 3 has no later change" in refusal(history, capsys, *until(30_000))
    assert restored(history)[0] == history.items_at(4)

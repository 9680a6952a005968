"""The file in which a data directory remembers the last version that passed the compatibility check."""

import errno
from itertools import pairwise
from pathlib import Path

import pytest

from casty.base.disk import Disk
from casty.replicated.upgrades.check_file import FILE, CheckFile, CheckRecord


def opened(directory: Path) -> CheckFile:
    file = CheckFile()
    file.open(directory)
    return file


async def test_power_failure_during_a_save_leaves_the_old_or_the_new_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-96] A power failure while a `CheckFile` is being saved leaves either its old or its new content.

    Between two syncs, the header and the rest of the file may reach the disk in either order.
    """
    synced: list[bytes] = []
    sync_data = Disk.sync_data

    def sync_and_copy(disk: Disk, fd: int) -> None:
        sync_data(disk, fd)
        synced.append((tmp_path / FILE).read_bytes())

    monkeypatch.setattr(Disk, "sync_data", sync_and_copy)
    crashed = tmp_path / "crashed"
    crashed.mkdir()
    file = opened(tmp_path)
    synced.append((tmp_path / FILE).read_bytes())
    for size in (100, 5000, 10, 10, 9000):
        old = file.record
        new = CheckRecord(b"storage", bytes([len(synced)]) * size, unreadable=[size])
        del synced[:-1]
        await file.save(new)
        for before, after in pairwise(synced):
            for image in (before[:8] + after[8:], after[:8] + before[8:]):
                (crashed / FILE).write_bytes(image)
                assert opened(crashed).record in (old, new)
        (crashed / FILE).write_bytes(synced[-1])
        assert opened(crashed).record == new


@pytest.mark.parametrize("operation", ["open", "write", "sync_data"])
async def test_failed_save_is_logged_and_keeps_the_old_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, operation: str
) -> None:
    """[ACTOR-96] A full disk does not fail the check, and a later save succeeds once there is space."""

    def fail(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    old, lost, new = (CheckRecord(b"storage", version, unreadable=[]) for version in (b"old", b"lost", b"new"))
    file = opened(tmp_path)
    await file.save(old)
    with monkeypatch.context() as patch:
        patch.setattr(Disk, operation, fail)
        await file.save(lost)
    assert "cannot save the compatibility check, so the next start repeats it" in caplog.text
    assert opened(tmp_path).record == old
    await file.save(new)
    assert opened(tmp_path).record == new


async def test_file_that_cannot_be_opened_keeps_the_record_in_memory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-96] The member still starts, with one warning."""
    (tmp_path / FILE).mkdir()
    file = opened(tmp_path)
    record = CheckRecord(b"storage", b"fingerprints")
    await file.save(record)
    assert file.record == record
    (warning,) = caplog.messages
    assert "results will not be kept" in warning


async def test_damaged_header_reads_as_no_record_and_does_not_grow_the_file(tmp_path: Path) -> None:
    """[ACTOR-96] A header that claims a huge record must not make the member fill its disk or its memory."""
    header = memoryview(bytearray(128)).cast("Q")
    header[0] = 1 << 62 | 1 << 30
    (tmp_path / FILE).write_bytes(header)
    file = opened(tmp_path)
    assert file.record == CheckRecord()
    await file.save(CheckRecord(b"storage", b"fingerprints", unreadable=[]))
    assert opened(tmp_path).record == file.record
    assert (tmp_path / FILE).stat().st_size < 1000


async def test_work_is_recorded_only_after_a_crash(tmp_path: Path) -> None:
    """[ACTOR-96] Otherwise, every scan would block the event loop while the file system is frozen."""
    await opened(tmp_path).close()
    file = opened(tmp_path)
    before = (tmp_path / FILE).read_bytes()
    file.set_running(77)
    assert (tmp_path / FILE).read_bytes() == before
    for _ in range(2):
        file = opened(tmp_path)
        assert not file.is_fatal(77)
        file.set_running(77)
    assert opened(tmp_path).is_fatal(77)


def test_crashes_between_pieces_of_work_blame_none(tmp_path: Path) -> None:
    """[ACTOR-96]"""
    for _ in range(4):
        file = opened(tmp_path)
        file.set_running(77)
        file.set_running(0)
    assert not opened(tmp_path).is_fatal(77)

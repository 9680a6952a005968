"""Tests that the file operations in `casty.base.native` behave alike on Linux, macOS and Windows."""

import os
import sys
import time
from pathlib import Path

import pytest

import casty
from casty.base import native
from casty.base.directory_handle import DirectoryHandle, FileTypeError
from casty.base.disk import Disk

windows_only = pytest.mark.platforms("win32", reason="other systems let no open file or mapping get in the way")


def test_open_file_stays_readable_after_it_is_renamed_and_removed(tmp_path: Path) -> None:
    """An open file can still be read after a rename and an unlink, with its newline and Ctrl-Z bytes intact."""
    data = b"a\nb\r\nc\x1ad"
    writer = native.open_file(tmp_path / "old", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    reader = native.open_file(tmp_path / "old", os.O_RDONLY)
    try:
        native.write_at(writer, data[4:], 4)
        native.rename(tmp_path / "old", tmp_path / "new")
        native.write_at(writer, data[:4], 0)
        native.unlink(tmp_path / "new")
        assert native.read_at(reader, 100, 1) == data[1:]
        assert native.read_at(reader, 100, 1 << 33) == b""
    finally:
        os.close(writer)
        os.close(reader)
    assert os.listdir(tmp_path) == []


def test_locked_file_refuses_a_second_lock_but_stays_readable(tmp_path: Path) -> None:
    """[STORE-16] A second lock on a file fails, but the holder's process id can still be read from the file."""
    disk = Disk()
    fd = disk.lock_file(tmp_path / "lock")
    try:
        with pytest.raises(BlockingIOError):
            disk.lock_file(tmp_path / "lock")
        assert (tmp_path / "lock").read_bytes() == b"%d\n" % os.getpid()
    finally:
        disk.close(fd)
    disk.close(disk.lock_file(tmp_path / "lock"))


@windows_only
def test_rename_and_unlink_wait_for_another_program_to_close_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "old").open("w") as scanner:
        monkeypatch.setattr(time, "sleep", lambda seconds: scanner.close())
        native.rename(tmp_path / "old", tmp_path / "new")
    with (tmp_path / "new").open() as scanner:
        native.unlink(tmp_path / "new")
    assert os.listdir(tmp_path) == []


@windows_only
def test_rename_gives_up_after_two_seconds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []
    monkeypatch.setattr(time, "sleep", delays.append)
    with (tmp_path / "old").open("w"), pytest.raises(PermissionError):
        native.rename(tmp_path / "old", tmp_path / "new")
    assert sum(delays) == pytest.approx(2)


@windows_only
def test_directory_can_be_created_in_a_parent_that_cannot_be_opened_for_writing(tmp_path: Path) -> None:
    """`Disk.make_directory` succeeds even if it cannot open the parent directory to flush it.

    On Windows, users may create a directory in the root of a drive, but may not flush the root.
    """
    if sys.platform == "win32":
        import _winapi

        share_read_only = 1
        allow_directory = 0x0200_0000
        parent = _winapi.CreateFile(
            str(tmp_path), _winapi.GENERIC_READ, share_read_only, 0, _winapi.OPEN_EXISTING, allow_directory, 0
        )
        try:
            Disk().make_directory(tmp_path / "data")
        finally:
            _winapi.CloseHandle(parent)
    assert (tmp_path / "data").is_dir()


@pytest.mark.platforms("win32", reason="other systems use `dir_fd`; see tests/archive/test_directory_races.py")
def test_open_archive_folder_cannot_be_replaced_or_left(tmp_path: Path) -> None:
    """[ACTOR-129] On Windows, an open archive folder cannot be renamed, and `..` cannot escape from it.

    A regular file cannot be opened as a folder either.
    """
    (tmp_path / "chain").mkdir()
    (tmp_path / "file").touch()
    with DirectoryHandle.open(tmp_path) as root, root.open_subdirectory("chain") as chain:
        with pytest.raises(PermissionError):
            (tmp_path / "chain").rename(tmp_path / "moved")
        with pytest.raises(FileNotFoundError):
            chain.open_file(r"..\file")
        with pytest.raises(FileTypeError):
            root.open_subdirectory("file")


@windows_only
@pytest.mark.real_time
async def test_files_can_be_removed_while_a_stopped_system_is_still_referenced(tmp_path: Path) -> None:
    async with casty.embedded(tmp_path, lambda system: None) as system:
        await system.wait_ready()
    for name in os.listdir(tmp_path):
        os.unlink(tmp_path / name)
    assert os.listdir(tmp_path) == []

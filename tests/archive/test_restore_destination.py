"""Tests of how `casty restore` treats files already in its destination, such as those of a killed restore."""

import itertools
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from casty.archive.bucket import Folder
from casty.archive.records import OwnerRecords
from casty.archive.restore import Replay
from casty.archive.timelines import OwnerId
from casty.base.disk import Disk, Sizes
from casty.cli.main import main
from casty.errors import UnusableStorageError
from casty.raft.configuration import encode_configuration
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Index,
    NodeId,
    ServerId,
    StoreId,
    Term,
    Write,
)
from casty.replicated.store.state_machine import Writes
from casty.storage.files import FileStorage
from tests.archive.restoring import VOTERS, History


@pytest.fixture
def archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an archive that restores to a snapshot and several log segments."""
    for name in ("sync", "sync_data", "sync_directory"):  # none of these tests cuts the power
        monkeypatch.setattr(Disk, name, lambda self, file: None)
    monkeypatch.setattr("casty.storage.files.DEFAULT_SIZES", Sizes(segment_bytes_max=4096, room_bytes=512))
    history = History(tmp_path / "archive")
    for index in range(2, 8):
        writes = Writes()
        writes.keys[b"~large"] = bytes([index]) * 3000
        history.change(1000 * index, writes)
    history.write_chain(2500, 2, range(3, 8))
    return history.archive


def restore(archive: Path, directory: Path, *options: str) -> int:
    return main(["restore", str(archive), str(directory), "--node-id", "n1", *options])


def log_in(directory: Path) -> tuple[Entry, ...]:
    """Open a data directory as a node does, and return the entries that follow its snapshot."""
    with closing(FileStorage.open(directory, NodeId("n1"))) as storage:
        snapshot = storage.load().snapshot
        if snapshot is None:
            return ()
        return storage.read_entries(Index(snapshot.last_included_index + 1), 1 << 30)


def start_node(directory: Path, hard_state: HardState | None = None) -> None:
    """Create the files that a node leaves in `directory` if it starts but never receives a log entry.

    With `hard_state`, the node has also stored that term and vote.
    """
    with closing(FileStorage.open(directory, NodeId("n2"))) as storage:
        storage.load()
        if hard_state is not None:
            storage.write([Write(1, hard_state)])
    (directory / "running").touch()


def data_files(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir() if file.name != "lock"}


def test_restore_discards_the_files_of_a_node_that_never_joined_a_cluster(
    archive: Path, tmp_path: Path
) -> None:
    """[STORE-32] A restore succeeds in a directory where a node has run, but stored no vote or log."""
    start_node(tmp_path / "data")
    assert restore(archive, tmp_path / "data") == 0
    assert log_in(tmp_path / "data")


@pytest.mark.parametrize("content", ["vote", "damage", "other file", "running node"])
def test_restore_discards_nothing_else(content: str, archive: Path, tmp_path: Path) -> None:
    """[STORE-32] A restore refuses a directory with a vote, a damaged log, an unknown file or a running node.

    It leaves the directory's files unchanged.
    """
    directory = tmp_path / "data"
    start_node(directory, HardState(Term(1), VOTERS[0], VOTERS) if content == "vote" else None)
    if content == "damage":
        next(directory.glob("*.open")).write_bytes(b"damaged")
    elif content == "other file":
        (directory / "notes.txt").touch()
    before = data_files(directory)
    if content == "running node":
        with closing(FileStorage.open(directory, None)):
            assert restore(archive, directory) == 78
    else:
        assert restore(archive, directory) == 78
    assert data_files(directory) == before


@pytest.mark.extended
def test_restore_that_fails_at_any_rename_leaves_nothing(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-128] [STORE-32] Whichever file rename fails, a restore removes the directory it created."""
    directory = tmp_path / "data"

    def rename(self: Disk, old: Path, new: Path) -> None:
        if next(countdown) == 0:
            raise OSError("the disk failed")
        os.rename(old, new)

    monkeypatch.setattr(Disk, "rename", rename)
    for failing in itertools.count():
        countdown = itertools.count(failing, -1)
        if restore(archive, directory) == 0:
            break
        assert not directory.exists()
    assert failing > 5


def test_node_that_ran_beside_an_unfinished_restore_still_starts(archive: Path, tmp_path: Path) -> None:
    """[STORE-32] A data directory with a log and a leftover `restore.unfinished` folder can still be opened.

    Casty 0.5 ran nodes on such directories, so an upgrade must not stop them. A restore refuses to overwrite
    one.
    """
    assert restore(archive, tmp_path / "data") == 0
    (tmp_path / "data" / "restore.unfinished").mkdir()
    assert log_in(tmp_path / "data")
    assert restore(archive, tmp_path / "data") == 78


def test_if_missing_keeps_existing_data_without_reading_the_archive(archive: Path, tmp_path: Path) -> None:
    """[ACTOR-131] `casty restore --if-missing` does not read the archive if the node already has data.

    An outage of the archive therefore cannot keep a container from restarting.
    """
    directory = tmp_path / "data"
    assert restore(archive, directory, "--if-missing") == 0
    before = data_files(directory)
    assert restore(tmp_path / "unmounted", directory, "--if-missing", "--take-over") == 0
    assert data_files(directory) == before


def test_if_missing_lets_a_node_start_empty_only_if_the_archive_is_empty(tmp_path: Path) -> None:
    """[ACTOR-131] `casty restore --if-missing` fails on a missing archive, but succeeds on an empty one.

    In that case it leaves an empty data directory, and writes nothing to the archive.
    """
    directory = tmp_path / "data"
    assert restore(tmp_path / "archive", directory, "--if-missing", "--take-over") == 78
    (tmp_path / "archive").mkdir()
    (directory / "restore.unfinished").mkdir(parents=True)
    assert restore(tmp_path / "archive", directory, "--if-missing", "--take-over") == 0
    assert list((tmp_path / "archive").iterdir()) == []
    assert log_in(directory) == ()


def test_if_missing_refuses_a_cluster_with_several_members(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-131] `casty restore --if-missing` refuses the archive of a cluster with more than one member.

    The other members may still be running, and one lost disk must not take the archive away from them.
    """
    history = History(tmp_path / "archive")
    history.change(1000)
    voters = (*VOTERS, ServerId(NodeId("n2"), StoreId(bytes(16))))
    grown = Configuration(ClusterId(bytes([1]) * 16), voters)
    history.entries.append(Entry(Term(1), EntryKind.MEMBERS, encode_configuration(grown)))
    history.change(2000)
    chain = history.write_chain(1500, 2, [4])
    assert restore(history.archive, tmp_path / "data", "--if-missing", "--take-over") == 78
    assert "has had 2 members" in capsys.readouterr().err
    assert list(history.archive.iterdir()) == [chain]
    assert not (tmp_path / "data").exists()


def test_if_missing_refuses_a_cluster_that_has_grown_since_its_last_write(
    archive: Path, tmp_path: Path
) -> None:
    """[ACTOR-131] `casty restore --if-missing` refuses an archive that lists two members' data directories.

    It does so although the archived log still shows only one member.
    """
    records = OwnerRecords(Folder(archive))
    for storage_id, status in (("a1", 0), ("b2", 78)):
        records.register_directory(records.list_archive(), OwnerId("01" * 16, storage_id, "1"))
        assert restore(archive, tmp_path / storage_id, "--if-missing") == status


def test_restore_fails_if_another_takes_over_first(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-131] If two restores race to take over an archive, the loser fails and leaves no data directory.

    Otherwise a second production cluster could start from that directory.
    """
    records = OwnerRecords(Folder(archive))
    winner = OwnerId("ab" * 16)
    require_timed_commands = Replay.require_timed_commands

    def take_over_meanwhile(replay: Replay) -> None:
        records.take_over(records.list_archive().current, winner)
        require_timed_commands(replay)

    monkeypatch.setattr(Replay, "require_timed_commands", take_over_meanwhile)
    assert restore(archive, tmp_path / "data", "--take-over") == 78
    assert records.list_archive().current.owner == winner
    assert not (tmp_path / "data").exists()


@pytest.mark.extended
def test_restore_that_is_killed_at_any_rename_is_repeated_or_completed(
    archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[STORE-32] A restore that is killed at any file rename can be rerun.

    No node starts on its partial result. The test simulates each kill by copying the destination directory at
    that moment.
    """
    directory = tmp_path / "data"
    start_node(directory)
    copies: list[Path] = []

    def rename(self: Disk, old: Path, new: Path) -> None:
        os.rename(old, new)
        copies.append(shutil.copytree(directory, tmp_path / f"copy{len(copies)}"))

    with monkeypatch.context() as patch:
        patch.setattr(Disk, "rename", rename)
        assert restore(archive, directory, "--take-over") == 0
    assert len(copies) > 5
    for copy in copies:
        with pytest.raises(UnusableStorageError, match="did not finish"):
            log_in(copy)
        assert restore(archive, copy, "--if-missing", "--take-over") == 0
        assert log_in(copy) == log_in(directory)

"""A start verifies only the part of a snapshot that its index does not cover."""

from argparse import Namespace
from contextlib import closing
from pathlib import Path
from zlib import crc32

import pytest

from casty.cli.admin.restore import run_offline
from casty.cli.exit_status import EXIT_CONFIG
from casty.errors import UnusableStorageError
from casty.storage.files import FileStorage
from casty.storage.open_snapshot import IndexFile
from tests.storage.histories import ME, append, commands, compact
from tests.storage.test_scrub import flip


def test_startup_verifies_only_the_unindexed_part_of_a_snapshot(tmp_path: Path) -> None:
    """[ACTOR-105] Startup skips the blocks of the actor store, because they are verified when they are read."""
    write = compact(1, b"STORE" + b"CALLBACK")
    assert write.snapshot is not None
    index = IndexFile(0, len(b"STORE"), crc32(b"STORE"), b"")
    with closing(FileStorage.open(tmp_path, ME)) as storage:
        storage.load()
        storage.write([append(1, *commands(1)), write])
        storage.save_index(write.snapshot, index)
        assert storage.space().snapshot == write.snapshot.size + len(index.encode())
    [path] = tmp_path.glob("*.snap")
    flip(path, path.read_bytes().index(b"STORE"))
    with closing(FileStorage.open(tmp_path, ME)) as storage:
        assert storage.load().snapshot == write.snapshot
    flip(path, path.read_bytes().index(b"CALLBACK"))
    with (
        closing(FileStorage.open(tmp_path, ME)) as storage,
        pytest.raises(UnusableStorageError, match="corrupt"),
    ):
        storage.load()


def test_recover_command_refuses_corruption_that_startup_skips(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[ACTOR-105] `casty recover` verifies the whole snapshot, because the new checksum of its copy would
    hide any corruption.
    """
    directory = tmp_path / "data"
    write = compact(1, b"STORE")
    assert write.snapshot is not None
    with closing(FileStorage.open(directory, ME)) as storage:
        storage.load()
        storage.write([append(1, *commands(1)), write])
        storage.save_index(write.snapshot, IndexFile(0, len(b"STORE"), crc32(b"STORE"), b""))
    [path] = directory.glob("*.snap")
    flip(path, path.read_bytes().index(b"STORE"))
    arguments = Namespace(
        command="recover", directory=str(directory), yes=True, convert_to=None, redeliver=False
    )
    assert run_offline(arguments) == EXIT_CONFIG
    assert f"{path.name}: corrupt" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == [directory]

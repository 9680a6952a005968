"""Tests of the tools that read a backup archive: `casty restore`, `casty export` and `check_backup`.

They must see the right state, use little memory, and refuse damaged or forged data.
"""

import asyncio
import gzip
import shlex
import shutil
import sqlite3
import time
import tracemalloc
from collections.abc import Generator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest

import casty
from casty.archive.bucket import Folder
from casty.archive.coverage import Target
from casty.cli.main import main
from casty.cluster import backup_file
from casty.raft.types import Index
from casty.raft_host.apply.skips import name_of
from casty.raft_host.entries import MARK
from casty.replicated.store import sorted_file
from casty.replicated.store.state_machine import Store, Writes
from casty.serialization.packing import pack, pack_values
from casty.testing import check_backup
from tests.archive.restoring import History, restore_command

pytestmark = pytest.mark.extended


class Order(casty.ReplicatedActor[int | None]):
    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int | None, ctx: casty.ReplicatedContext[int | None]) -> None:
        if msg is None:
            ctx.stop()
        else:
            self.total += msg
            ctx.reply(self.total)


def setup(system: casty.DistributedActorSystem) -> None:
    system.replicate("order", Order)


class Accident(NamedTuple):
    archive: Path
    before: datetime
    """A time at which all three orders existed. Two were deleted after it."""


@pytest.fixture(scope="module")
def accident(tmp_path_factory: pytest.TempPathFactory) -> Accident:
    archive = tmp_path_factory.mktemp("archive")
    data = tmp_path_factory.mktemp("data")

    async def send(messages: dict[str, int | None]) -> None:
        async with casty.embedded(data, setup, archive=str(archive)) as system:
            for key, message in messages.items():
                await system.ref(f"order/{key}").ask(message, timeout=60)

    asyncio.run(send({"a": 1, "b": 2, "c": 3}))
    before = datetime.fromtimestamp(time.time(), UTC)
    asyncio.run(send({"a": None, "b": None}))
    return Accident(archive, before)


def test_a_node_starts_from_the_state_before_the_accident(accident: Accident, tmp_path: Path) -> None:
    """[ACTOR-128] `casty restore --until TIME` brings back the actors that were deleted after TIME."""
    options = ["--node-id", "n1", "--until", accident.before.isoformat()]
    assert main(["restore", str(accident.archive), str(tmp_path), *options]) == 0

    async def totals() -> list[object]:
        async with casty.embedded(tmp_path, setup) as system:
            return [await system.ref(f"order/{key}").ask(0, timeout=60) for key in "abc"]

    assert asyncio.run(totals()) == [1, 2, 3]


@pytest.mark.parametrize("has_time", [False, True])
def test_export_and_check_backup_apply_the_log(has_time: bool, accident: Accident, tmp_path: Path) -> None:
    """[ACTOR-128] `casty export` and `check_backup` see an archive's latest state, or that at a given time."""
    expected = [("a", 1), ("b", 2), ("c", 3)] if has_time else [("c", 3)]
    options = ["--until", accident.before.isoformat()] if has_time else []
    assert main(["export", str(accident.archive), str(tmp_path / "db"), *options]) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["db"]
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert database.execute('SELECT * FROM "order" ORDER BY 1').fetchall() == expected
    counts = check_backup(accident.archive, setup, until=accident.before if has_time else None)
    assert counts["actors"] == len(expected)


@pytest.mark.parametrize("suffix", ["", "/", "/backup.casty.gz"])
def test_a_chain_is_not_mistaken_for_an_empty_archive_or_a_damaged_backup(
    suffix: str, accident: Accident, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    chain = min(accident.archive.glob("*-main-*"))
    assert main(["restore", f"{chain}{suffix}", str(tmp_path), "--node-id", "n1"]) == 64
    assert f"select the chain with --chain {chain.name[-8:]}" in capsys.readouterr().err


def test_export_and_check_backup_refuse_what_a_restore_refuses(
    accident: Accident, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["export", str(accident.archive), str(tmp_path / "db"), "--until", "2001-01-01T00:00Z"]) == 78
    assert "is before the archive begins\nHistory " in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
    with pytest.raises(OSError, match="is before the archive begins"):
        check_backup(accident.archive, setup, until=datetime(2001, 1, 1, tzinfo=UTC))
    with pytest.raises(AssertionError, match="'order' has stored actors"):
        check_backup(accident.archive, lambda system: None)


@pytest.mark.parametrize("origin", ["recover", "backup file"])
def test_command_in_the_error_gives_the_archive_to_a_rebuilt_cluster(origin: str, tmp_path: Path) -> None:
    """[ACTOR-128] A cluster rebuilt by `casty recover` or from a file refuses to start on the old archive.

    Its error contains a `casty backup take-over` command. After that command, the cluster starts and archives
    again.
    """
    archive = tmp_path / "the archive"
    archive.mkdir()
    data = tmp_path / "data"

    async def order(key: str) -> None:
        async with casty.embedded(data, setup, archive=str(archive)) as system:
            await system.ref(f"order/{key}").ask(1, timeout=60)

    asyncio.run(order("before"))
    if origin == "recover":
        assert main(["recover", str(data), "--new-cluster", "--yes"]) == 0
    else:
        shutil.rmtree(data)
        file = tmp_path / "backup.casty"
        file.write_bytes(gzip.decompress(min(archive.glob("*/backup.casty.gz")).read_bytes()))
        assert main(["restore", str(file), str(data), "--node-id", "n1"]) == 0
    with pytest.raises(casty.UnusableStorageError, match=r"casty backup take-over .*") as refusal:
        asyncio.run(order("refused"))
    _, _, arguments = str(refusal.value).rpartition("casty backup ")
    assert main(["backup", *shlex.split(arguments)]) == 0
    asyncio.run(order("after"))

    assert main(["backup", "verify", str(archive)]) == 0
    assert main(["export", str(archive), str(tmp_path / "db")]) == 0
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert ("after",) in database.execute('SELECT _key FROM "order"').fetchall()


EMPTY_ARRAYS = b"\xdd" + (2 << 20).to_bytes(4) + b"\x90" * (2 << 20)
"""Two megabytes of msgpack that need 130 MB once decoded."""


@contextmanager
def little_memory() -> Generator[None]:
    """Fail if the block's peak memory use reaches 32 MiB."""
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 32 << 20


def assert_every_reader_refuses(history: History, problem: str, capsys: pytest.CaptureFixture[str]) -> None:
    archive = str(history.archive)
    output = history.archive.parent / "output"
    for command in (
        ["backup", "verify", archive],
        ["export", archive, str(output)],
        ["restore", archive, str(output), "--node-id", "n1"],
    ):
        assert main(command) == 78
        assert problem in capsys.readouterr().err
        assert not output.exists()
    with pytest.raises(OSError, match=problem):
        check_backup(archive, setup)


@pytest.mark.parametrize(
    ("tail", "problem"),
    [
        pytest.param(EMPTY_ARRAYS, "not a msgpack bin", id="arrays"),
        pytest.param(pack_values([b"a", b""]), "not sorted", id="unsorted"),
        pytest.param(pack(b"~~") + b"\xc6\xff\xff\xff\xff", "ends inside", id="declared-length"),
    ],
)
def test_forged_store_is_refused_in_little_memory(
    tail: bytes,
    problem: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """[REPLICA-5] Verify, export, restore and `check_backup` refuse a backup with malformed keys or values.

    They use little memory to do so. The backup's checksums are valid, and the damage is too far into the file
    for `casty backup list` to find it.
    """
    monkeypatch.setattr(
        Store, "snapshot", lambda store: iter([store.head(), pack(b"~"), pack(bytes(999)), tail])
    )
    history = History(tmp_path / "archive")
    history.change(1)
    history.write_chain(1, 2, [])
    with little_memory():
        assert_every_reader_refuses(history, problem, capsys)


@pytest.mark.parametrize("large", ["key", "value"])
@pytest.mark.slow_except("value")
def test_large_compressible_item_is_verified_and_restored_in_little_memory(large: str, tmp_path: Path) -> None:
    """A valid backup with a 40 MiB key or value is verified and restored in little memory.

    Such an item is legal with a raised `max_frame_size`, and must not be mistaken for a compression bomb.
    """
    writes = Writes()
    writes.keys = {b"~" * (40 << 20): b""} if large == "key" else {b"~large": bytes(40 << 20)}
    history = History(tmp_path / "archive")
    history.change(1, writes)
    history.change(2)
    history.write_chain(1, 2, [3], callback=b"\x91\x90")
    with little_memory():
        assert main(["backup", "verify", str(history.archive)]) == 0
        assert restore_command(history) == 0
    with backup_file.open_archive(Folder(history.archive), Target()) as (backup, _):
        is_complete = dict(backup.data.with_prefix(b"~")) == history.items_at(3)
    assert is_complete  # a failing comparison would print 40 MiB


@pytest.mark.parametrize(
    ("before", "after"),
    [(b"", b""), (b"\x95", b"\0\0\x90\x80"), (b"\x95\0\0\0", b"\x80"), (b"\x95\0\0\0\x90\x81\xc4\x01k", b"")],
    ids=["batch", "revision", "ranges", "value"],
)
def test_forged_batch_is_refused_or_skipped_in_little_memory(
    before: bytes, after: bytes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """[REPLICA-2] Verify, export, restore and `check_backup` refuse a log entry that needs 130 MB to decode.

    A restore with `--skip-entries` gets past it. Neither uses much memory.
    """
    history = History(tmp_path / "archive")
    history.change(1)
    history.command(MARK + before + EMPTY_ARRAYS + after)
    history.write_chain(1, 2, [3])
    with little_memory():
        assert_every_reader_refuses(history, "entry 3 cannot be decoded", capsys)
        assert restore_command(history, "--skip-entries", name_of(Index(3), history.entries[2])) == 0


@pytest.mark.slow
def test_neither_the_backup_nor_the_log_is_held_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_file, "CHANGES_BYTES_MAX", 4 << 20)
    monkeypatch.setattr(sorted_file, "CACHE_BYTES", 1 << 20)
    history = History(tmp_path / "archive")
    for number in range(200):
        writes = Writes()
        writes.keys[b"~%d" % number] = bytes(256 << 10)
        history.change(number, writes)
    history.write_chain(100, 101, range(105, 202, 4))
    tracemalloc.start()
    try:
        assert restore_command(history) == 0
        with backup_file.open_archive(Folder(history.archive), Target()) as (backup, _):
            assert backup.data.count(b"~") == 200
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20 << 20, "the backup and the log have 25 MiB each"

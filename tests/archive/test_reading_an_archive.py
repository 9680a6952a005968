"""The commands and `check_backup` read the archive that an embedded node has written."""

from __future__ import annotations

import asyncio
import sqlite3
import time
import tracemalloc
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest

import casty
from casty.archive.bucket import Folder
from casty.archive.coverage import Target
from casty.cli.main import main
from casty.cluster import backup_file
from casty.replicated.store import sorted_file
from casty.replicated.store.state_machine import Writes
from casty.testing import check_backup
from tests.archive.test_restore import History, restore_command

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
    """[ACTOR-128]"""
    options = ["--node-id", "n1", "--until", accident.before.isoformat()]
    assert main(["restore", str(accident.archive), str(tmp_path), *options]) == 0

    async def totals() -> list[object]:
        async with casty.embedded(tmp_path, setup) as system:
            return [await system.ref(f"order/{key}").ask(0, timeout=60) for key in "abc"]

    assert asyncio.run(totals()) == [1, 2, 3]


@pytest.mark.parametrize("has_time", [False, True])
def test_export_and_check_backup_apply_the_log(has_time: bool, accident: Accident, tmp_path: Path) -> None:
    """[ACTOR-128]"""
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

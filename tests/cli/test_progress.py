"""Long commands show their progress, and time out only when it stops (ACTOR-104)."""

import asyncio
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from casty import ChangeRefusedError, DistributedActorSystem, NotExecutedError
from casty.cli.admin import backup, progress
from casty.cli.admin.erase import erase
from casty.cli.admin.members import change_members
from casty.cli.arguments import parse
from casty.raft.events import LoadChunk
from casty.raft.types import Index
from casty.raft_host.apply.snapshot_format import SnapshotData
from casty.raft_host.disk.snapshot_files import SnapshotFiles, SnapshotLoader
from casty.replicated.execution import actor_stats
from casty.replicated.scheduling.scheduler import Scheduler
from casty.testing import Cluster
from tests.cluster.harness import set_core_options
from tests.raft_host.harness import Members, Notes

pytestmark = pytest.mark.parametrize("stalls", [False, True], ids=["slow", "stalled"])

TIMEOUT = 3.0
STEPS = 8
"""The number of steps in the slow work. Each takes a second."""


@pytest.fixture(autouse=True)
def every_update_is_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "LINE_SECONDS", 0)


@pytest.fixture
def slow_snapshots(monkeypatch: pytest.MonkeyPatch, stalls: bool) -> None:
    save = SnapshotFiles.save

    async def save_slowly(files: SnapshotFiles, index: Index, data: SnapshotData, *args: Any, **kw: Any) -> Any:
        for size in range(STEPS):
            data.size = 1 if stalls else size
            await asyncio.sleep(1)
        data.size = 0
        return await save(files, index, data, *args, **kw)

    monkeypatch.setattr(SnapshotFiles, "save", save_slowly)


@pytest.mark.usefixtures("slow_snapshots")
async def test_a_backup_waits_while_its_snapshot_grows(
    cluster: Cluster,
    stalls: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(backup, "ANSWER_SECONDS", TIMEOUT)
    system = await cluster.start(1)
    assert await backup.back_up(system, Namespace(file=str(tmp_path / "backup"))) == int(stalls)
    shown = capsys.readouterr().err
    assert "n1 is taking a snapshot: " in shown
    assert ("no progress for 3 s" in shown) == stalls


@pytest.mark.usefixtures("slow_snapshots")
async def test_an_erasure_waits_while_a_snapshot_grows(
    cluster: Cluster, stalls: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    system = await cluster.start(1, Members())
    await system.ref("notes", Notes).ask("note")
    assert await erase(system, Namespace(timeout=5.0, options="")) == (75 if stalls else 0)
    assert "n1 is taking a snapshot: " in capsys.readouterr().err


async def test_a_scan_may_take_longer_than_the_timeout(
    cluster: Cluster, stalls: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Scheduler.run

    async def run_slowly(*args: Any) -> Any:
        result = await run(*args)
        await asyncio.sleep(STEPS if stalls else 1)
        return result

    system = await cluster.start(1, Members())
    for key in range(STEPS):
        await system.ref(f"notes/{key}", Notes).ask("note")
    monkeypatch.setattr(actor_stats, "STEP_KEYS", 1)
    monkeypatch.setattr(Scheduler, "run", run_slowly)
    if stalls:
        with pytest.raises(NotExecutedError, match="within 3 s"):
            await progress.run_scan(system, "top", TIMEOUT)
    else:
        assert len((await progress.run_scan(system, "top", TIMEOUT))["largest"]) == STEPS
    assert "n1 has scanned " in capsys.readouterr().err


@pytest.mark.extended
async def test_a_new_member_may_copy_for_longer_than_the_timeout(
    cluster: Cluster, stalls: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """MEMBERS-9."""
    load = SnapshotLoader.load

    async def load_slowly(loader: SnapshotLoader, chunk: LoadChunk) -> None:
        await asyncio.sleep(STEPS if stalls and chunk.offset > 40_000 else 1)
        await load(loader, chunk)

    def setup(node: DistributedActorSystem) -> None:
        set_core_options(node, kept_entries=0, chunk_bytes_max=10_000)
        Members()(node)

    system = await cluster.start(2, setup)
    await system.transfer_leadership("n1")
    await system.change_members(remove=["n2"])
    await asyncio.sleep(1)
    await system.ref("notes", Notes).ask("x" * 10_000 * STEPS)
    await cluster.run_on("n1", lambda node: node.create_snapshot())
    monkeypatch.setattr(SnapshotLoader, "load", load_slowly)
    arguments = parse(["members", "add", "n2", "--timeout", str(TIMEOUT)])
    arguments.options = ""
    if stalls:
        with pytest.raises(ChangeRefusedError, match="n2 did not catch up"):
            await change_members(system, arguments)
    else:
        assert await change_members(system, arguments) == 0
    assert "bytes left to copy" in capsys.readouterr().err

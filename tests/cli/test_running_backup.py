"""`casty backup` saves all that is committed, or nothing: whole nodes in virtual time."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from pathlib import Path
from typing import Any

import pytest

from casty import DistributedActorSystem
from casty.cli.admin.backup import back_up
from casty.cluster.backups import KEEP_SECONDS, PART_BYTES
from casty.cluster.system import parts_of
from casty.log.snapshot_data import read_contents
from casty.log.snapshot_files import SnapshotFiles
from casty.monitoring.survey import ask_again
from casty.replicated.lease_table import LEASES
from casty.storage import snapshots
from casty.testing import Cluster, run
from tests.cli.test_status import Notes

NEW = {"op": "snapshot", "backup": None, "offset": 0}


class Large(Notes):
    def snapshot(self) -> bytes:
        return super().snapshot().ljust(2 * PART_BYTES)


async def states_in_backup(system: DistributedActorSystem, path: Path) -> dict[str, bytes]:
    """Makes a backup, and returns the state of each machine in it."""
    assert await back_up(system, Namespace(file=str(path))) == 0
    data = b"".join(snapshots.read_file(path)[1])
    contents = read_contents(lambda offset, size: data[offset : offset + size], len(data))
    return {name: data[offset : offset + size].rstrip() for name, (offset, size) in contents.states.items()}


def test_several_backups_run_at_once(tmp_path: Path) -> None:
    """Also to one file. Each keeps its snapshot while newer ones are taken, but not for ever."""

    async def main() -> None:
        cluster = Cluster()
        system = await cluster.start(1, lambda node: node.replicate("notes", Large()))
        await system.execute("old", to="notes")
        slow, _abandoned = [await ask_again(parts_of(system), "n1", NEW, 5) for _ in range(2)]
        await system.execute("new", to="notes")
        copies = (states_in_backup(system, tmp_path / name) for name in ("hourly", "daily", "daily"))
        assert await asyncio.gather(*copies) == [{"notes": b"new"}] * 3
        last = await ask_again(
            parts_of(system), "n1", NEW | {"backup": slow["backup"], "offset": 2 * PART_BYTES}, 5
        )
        assert (last["reason"], last["index"]) == ("", slow["index"])
        kept = parts_of(cluster.systems["n1"]).raft_host.snapshots.backups
        assert len(kept) == 1
        await asyncio.sleep(KEEP_SECONDS + 1)
        assert not kept

    run(main)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["daily", "hourly"]


def test_a_cluster_without_state_machines_is_backed_up(tmp_path: Path) -> None:
    """With its leases, if it has any."""

    async def main() -> None:
        cluster = Cluster()
        system = await cluster.start(3)
        assert await states_in_backup(system, tmp_path / "empty") == {}

        async def hold(node: DistributedActorSystem) -> dict[str, bytes]:
            async with node.lease("reports"):
                return await states_in_backup(node, tmp_path / "leases")

        assert b"reports" in (await cluster.run_on("n1", hold))[LEASES]

    run(main)


def test_a_leader_that_lacks_a_state_machine_gives_no_backup(tmp_path: Path) -> None:
    """Its state ends before the first command for that machine. Another member gives the backup."""

    def setup(node: DistributedActorSystem) -> None:
        if node.node_id != "n3":
            node.replicate("notes", Notes())

    async def main() -> None:
        cluster = Cluster()
        system = await cluster.start(3, setup)
        await system.transfer_leadership("n1")
        await system.execute("committed", to="notes")
        await system.transfer_leadership("n3")
        assert "replicate('notes'" in (await ask_again(parts_of(system), "n3", NEW, 60))["reason"]
        assert await states_in_backup(system, tmp_path / "backup") == {"notes": b"committed"}

    run(main)


def test_a_damaged_snapshot_replaces_no_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The damage would otherwise be found on the day of the restore."""
    read, file = SnapshotFiles.read, tmp_path / "backup"

    def damaged(*arguments: Any) -> bytes:
        return read(*arguments).replace(b"intact", b"broken")

    async def main() -> None:
        system = await Cluster().start(1, lambda node: node.replicate("notes", Notes()))
        await system.execute("intact", to="notes")
        await states_in_backup(system, file)
        before = file.read_bytes()
        monkeypatch.setattr(SnapshotFiles, "read", damaged)
        assert await back_up(system, Namespace(file=str(file))) == 1
        assert file.read_bytes() == before

    run(main)
    assert "n1: its snapshot is damaged" in capsys.readouterr().err

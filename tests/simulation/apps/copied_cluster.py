"""A second cluster that runs on copies of the members' data directories, with the same archive.

This is what happens when an operator clones the production machines for a staging environment. The copy has the
same cluster id and node ids, cannot reach the original, and commits its own history from then on.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import Any

from casty import CastyError, DistributedActorSystem
from casty.testing.sim.files import disk_with
from casty.testing.sim.process import Host, Process
from casty.types import LogPosition
from tests.simulation.apps.application import Put
from tests.simulation.apps.archive_model import URL, MemberBucket
from tests.simulation.apps.crowd import add_crowd
from tests.simulation.apps.node import PORT
from tests.simulation.apps.world import World

WRITE_SECONDS = 0.7


class _Ledger:
    """A state machine with the snapshot format of `application.Ledger`, which reports to no model."""

    def __init__(self) -> None:
        self._index = 0
        self._numbers: list[int] = []

    async def apply(self, command: Any, at: LogPosition) -> None:
        self._numbers.append(command.number)
        self._index = at.index

    def create(self) -> bytes:
        return json.dumps([self._index, self._numbers]).encode()

    def restore(self, data: bytes) -> None:
        self._index, self._numbers = json.loads(data)


class CopiedCluster:
    """Copies of all members' disks, taken at the same instant, and the machines that run them."""

    def __init__(self, world: World) -> None:
        self.history = world.archive.current.copy(f"copy {len(world.archive.histories) + 1}")
        self.writes = 0
        """The number of messages that the copy has committed."""
        self._world = world
        self._names: dict[Host, str] = {}
        world.archive.histories.append(self.history)
        for member in world.members:
            host = world.add_copied_host()
            files = member.disk.files.cached_names
            host.disk.files = disk_with({name: file.cached for name, file in files.items()})
            self._names[host] = world.name_of(member)
            for other in (*world.hosts, world.spare):
                world.network.wall(host.address, other.address, refuses=True)

    def start(self) -> None:
        for host in self._names:
            host.start(self._run_member)

    def kill(self) -> None:
        for host in self._names:
            if host.process is not None:
                host.kill(power=False)

    async def _run_member(self, process: Process) -> None:
        world = self._world
        plan = world.plan
        assert plan.archive is not None
        bucket = MemberBucket(world, process, self.history)
        system = DistributedActorSystem(
            process.host.address,
            PORT,
            [f"{host.address}:{PORT}" for host in self._names],
            plan.size,
            node_id=self._names[process.host],
            persistence_dir="/data",
            election_timeout=0.5,
            heartbeat_interval=0.15,
            snapshot_every=plan.snapshot_every,
            kept_entries=plan.kept_entries,
            archive=URL,
            archive_days=plan.archive.days,
            accept_unreadable=True,  # it runs only part of the application
        )
        bucket.watch(system)
        ledger = _Ledger()
        system.register_type(Put, "Put")
        system.set_apply_callback(ledger.apply)
        system.set_snapshot_callbacks(ledger.create, ledger.restore)
        add_crowd(system, world, process)
        async with system:
            while True:
                await asyncio.sleep(WRITE_SECONDS)
                if system.is_leader:
                    with contextlib.suppress(CastyError):
                        await system.ref("crowd/staging").ask(["add"], timeout=2.0)
                        self.writes += 1

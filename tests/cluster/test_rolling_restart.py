"""Each of three nodes is shut down and started again, while clients append commands."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

from casty import Actor, ActorNotFoundError, Context, DistributedActorSystem
from casty.testing import Cluster

LANES = 3
PAUSE_SECONDS = 0.05
"""The delay between two commands of one client task."""

ELECTION_SECONDS = 0.4


class Store(Actor[int]):
    """An actor that appends its message to the log, and replies whether the command was committed."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self._system = system

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        ctx.reply(await self._system.append_command(msg))


class Clients:
    """Tasks that append commands forever, retrying a command only if it was definitely not appended."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.acknowledged: list[tuple[float, int]] = []
        """The time and the value of each acknowledged command."""
        self._system = system
        self.lanes = [asyncio.create_task(self._append(lane)) for lane in range(LANES)]

    async def _append(self, number: int) -> None:
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            if self._system.leader_id is None:
                continue
            try:
                is_done = await self._system.ref("store", node=self._system.leader_id).ask(number)
            except ActorNotFoundError:
                continue
            if is_done:
                self.acknowledged.append((asyncio.get_running_loop().time(), number))
                number += LANES


@pytest.mark.slow
@pytest.mark.parametrize("directory", ["/data", None], ids=["with disks", "in memory"])
async def test_rolling_restart_causes_only_retries_for_clients(cluster: Cluster, directory: str | None) -> None:
    """TRANSFER-3, MEMBERS-12: Restarting leaders causes only brief retries, and no unknown outcomes."""
    applied: dict[str, list[int]] = {}

    async def prepare(system: DistributedActorSystem) -> None:
        """Spawn the node's `Store`, and record the commands that the node applies."""
        system.set_apply_callback(applied.setdefault(str(system.node_id), []).append)
        await system.spawn(Store, name="store", system=system)

    clients = Clients(
        await cluster.start(
            3,
            prepare,
            persistence_dir=directory,
            election_timeout=ELECTION_SECONDS,
            heartbeat_interval=ELECTION_SECONDS / 4,
        )
    )
    left = {"n1", "n2", "n3"}
    while left:
        await asyncio.sleep(1)
        leader = await cluster.leader()
        node = leader if leader in left else min(left)
        applied.pop(node)
        await cluster.restart(node)
        left.remove(node)
    await asyncio.sleep(1)
    assert not any(lane.done() for lane in clients.lanes)
    times, commands = zip(*clients.acknowledged, strict=True)
    assert max(after - before for before, after in pairwise(times)) < ELECTION_SECONDS / 2
    longest = max(applied.values(), key=len)
    assert len(longest) == len(set(longest)) >= len(commands)
    assert set(commands) <= set(longest)

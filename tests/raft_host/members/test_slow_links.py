"""Whole nodes on links that have long round trips, or that need seconds for one command."""

import asyncio

import pytest

from casty import DistributedActorSystem
from casty.testing import Cluster
from casty.testing.sim.network import Quality
from tests.raft_host.inside import core_of

pytestmark = pytest.mark.extended


def setup(system: DistributedActorSystem) -> None:
    system.set_apply_callback(lambda command: None)


async def start_in_regions(cluster: Cluster, round_trip: float) -> str:
    """Start three members whose connections carry 64 KiB in each `round_trip` (seconds). Return the leader."""
    await cluster.start(3, setup)
    cluster.computers.network.quality = Quality((round_trip / 2, round_trip / 2), 64 << 10, 0)
    await asyncio.sleep(2)
    return await cluster.leader()


async def test_large_command_delays_neither_heartbeats_nor_reads(cluster: Cluster) -> None:
    """[LEADER-14] The command needs several election timeouts to arrive, and a read needs one round trip."""
    leader = await start_in_regions(cluster, round_trip=0.08)

    async def read_during_append(system: DistributedActorSystem) -> None:
        append = asyncio.create_task(system.append_command(bytes(3_000_000), timeout=30))
        await asyncio.sleep(0.5)
        async with asyncio.timeout(0.1):
            await system.read_barrier()
        await asyncio.sleep(2)
        assert not append.done()
        assert await append

    term = core_of(cluster.systems[leader]).term
    await cluster.run_on(leader, read_during_append)
    assert {core_of(system).term for system in cluster.systems.values()} == {term}


async def test_crash_of_the_leader_takes_one_term_when_round_trips_are_long(cluster: Cluster) -> None:
    """[PREVOTE-1] The followers' pre-vote rounds overlap, but they do not split the vote."""
    leader = await start_in_regions(cluster, round_trip=0.15)
    term = core_of(cluster.systems[leader]).term
    await cluster.kill(leader)
    successor = await cluster.leader()
    assert core_of(cluster.systems[successor]).term == term + 1

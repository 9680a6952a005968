"""Fast failover on full nodes, in virtual time."""

import asyncio

import pytest

from casty.testing import Cluster
from tests.support.actors import Total


@pytest.mark.extended
@pytest.mark.parametrize("size", [3, pytest.param(5, marks=pytest.mark.extended)])
async def test_client_gets_a_reply_soon_after_the_leader_crashes(cluster: Cluster, size: int) -> None:
    """ELECT-1, PREVOTE-2: Failover takes much less than the election timeout of one second."""
    await cluster.start(size, lambda system: system.replicate("total", Total))
    async with cluster.connect() as client:
        total = client.ref("total", Total)
        await total.ask(1)
        for crashes in range(1, size // 2 + 1):
            await cluster.kill(await cluster.leader())
            assert await total.ask(1, timeout=0.3) == 1 + crashes


@pytest.mark.extended
async def test_resetting_all_connections_keeps_a_healthy_leader(cluster: Cluster) -> None:
    """ELECT-1, PREVOTE-2: Followers reconnect without an election, both immediately and after a backoff."""
    await cluster.start(3)
    await asyncio.sleep(6)  # the backoff from the cluster's start expires
    leader = await cluster.leader()
    applied = cluster.systems[leader].last_applied
    host = cluster.computers.hosts[cluster.computers.names.index(leader)]
    for _ in range(2):
        ends = list(host.interface.ends)
        assert len(ends) >= 8, "two lanes in both directions for each follower"
        for end in ends:
            end.reset()
            end.peer.reset()
        await asyncio.sleep(3)
        assert await cluster.leader() == leader
        assert cluster.systems[leader].last_applied == applied, "a re-election would have appended a no-op"

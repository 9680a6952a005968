"""The index of a linearizable read, on real nodes."""

import asyncio

import pytest

from casty import NotExecutedError, SystemStoppedError
from tests.cluster.harness import Recorder, append, client, cluster, others, until, within
from tests.raft_host.inside import raft_host_of


@pytest.mark.extended
async def test_only_the_leader_returns_a_read_index() -> None:
    """READ-1, READ-3: Every entry appended before the call is at or below the returned index."""
    async with cluster() as nodes, client(nodes[0]) as outsider:
        machines = [Recorder(each) for each in nodes]
        leader = await append(nodes, 1)
        index = await within(raft_host_of(leader).read_index())
        for each in (*others(nodes, leader), outsider):
            with pytest.raises(NotExecutedError, match="is not the leader"):
                await within(raft_host_of(each).read_index())
        await until(lambda: all(raft_host_of(each).applier.last_applied >= index for each in nodes))
        assert [machine.commands for machine in machines] == [[1]] * 3


async def test_in_flight_read_ends_when_raft_stops() -> None:
    """READ-2: A pending read ends instead of hanging if Raft stops before the other members have
    confirmed it.
    """
    async with cluster() as nodes:
        host = raft_host_of(await append(nodes, 1))
        read = asyncio.ensure_future(host.read_index())
        while not host._requests:
            await asyncio.sleep(0)
        host.abort(SystemStoppedError("the end"), SystemStoppedError("the end"))
        with pytest.raises(SystemStoppedError, match="the end"):
            await within(read)


async def test_read_barriers_on_a_follower_need_no_heartbeats() -> None:
    """READ-2, READ-5: The follower names itself in its requests, and is a quorum together with the leader."""
    async with cluster() as nodes:
        leader = await append(nodes, 1)
        follower = others(nodes, leader)[0]
        await within(follower.read_barrier())
        raft = raft_host_of(leader).raft
        assert raft is not None
        requests_before = raft._state.seq
        for _ in range(20):
            await within(follower.read_barrier())
        assert raft._state.seq - requests_before < 10  # with a round per read, there would be 40

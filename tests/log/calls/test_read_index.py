"""The index of a linearizable read, on real nodes."""

from __future__ import annotations

import asyncio

import pytest

from casty import NotExecutedError, SystemStoppedError
from tests.cluster.harness import Recorder, append, client, cluster, others, until, within


@pytest.mark.extended
async def test_only_the_leader_gives_the_index_of_what_is_committed() -> None:
    """READ-1, READ-3: all that was appended before the call lies at or below the index."""
    async with cluster() as nodes, client(nodes[0]) as outsider:
        machines = [Recorder(each) for each in nodes]
        leader = await append(nodes, 1)
        index = await within(leader._parts.raft_host.read_index())
        for each in (*others(nodes, leader), outsider):
            with pytest.raises(NotExecutedError, match="does not lead"):
                await within(each._parts.raft_host.read_index())
        await until(lambda: all(each._parts.raft_host.applier.last_applied >= index for each in nodes))
        assert [machine.commands for machine in machines] == [[1]] * 3


async def test_an_open_read_ends_with_raft() -> None:
    """READ-2: the answers of the others cannot have come yet."""
    async with cluster() as nodes:
        host = (await append(nodes, 1))._parts.raft_host
        read = asyncio.ensure_future(host.read_index())
        while not host._requests:
            await asyncio.sleep(0)
        host.end(SystemStoppedError("the end"), SystemStoppedError("the end"))
        with pytest.raises(SystemStoppedError, match="the end"):
            await within(read)

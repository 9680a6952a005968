"""One call does not block the others, and neither a failover nor a snapshot loses a result or a lease."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from casty import DistributedActorSystem, LeaseLostError, MessageTooLargeError, NotExecutedError
from casty.testing import Cluster
from casty.types import LogPosition
from tests.cluster.notes import Members, Notes


async def test_a_cluster_with_only_leases_refuses_commands_at_once(cluster: Cluster) -> None:
    """SESSION-7: but not just after its start, when its program may still add state machines."""
    system = await cluster.start(3)
    await asyncio.sleep(3)
    with pytest.raises(NotExecutedError, match=r"^the leader, n., has no state machine 'nowhere'"):
        await system.execute(1, to="nowhere")


async def test_a_command_that_no_member_can_take_is_refused_at_once(cluster: Cluster) -> None:
    """SESSION-7: the next command of its node does not wait for its timeout."""
    system = await cluster.start(3, Members())
    began = asyncio.get_running_loop().time()
    wrong = asyncio.create_task(system.execute(1, to="nowhere", timeout=30))
    await asyncio.sleep(0)
    assert await system.execute(2, to="notes", timeout=30) == 2
    with pytest.raises(NotExecutedError, match="no state machine 'nowhere'"):
        await wrong
    assert asyncio.get_running_loop().time() - began < 1


async def test_a_command_that_is_too_large_for_the_leader_is_not_sent(cluster: Cluster) -> None:
    """SESSION-7: each attempt would close the connection of all other commands."""
    system = await cluster.start(3, Members(), max_frame_size=1 << 20)
    with pytest.raises(MessageTooLargeError, match="the limit is 1,047,552"):
        await system.execute(bytes(1 << 20), to="notes")
    assert len(await system.execute(bytes(1_000_000), to="notes")) == 1_000_000


class Slow(Notes):
    async def apply(self, command: Any, at: LogPosition) -> None:
        await asyncio.sleep(command)


@pytest.mark.parametrize("commands", [[60], [0.5] * 120])
@pytest.mark.parametrize("on_leader", [False, True])
async def test_a_lease_outlasts_a_slow_state_machine(
    cluster: Cluster, commands: list[float], on_leader: bool
) -> None:
    """LEASE-4."""

    async def work(member: DistributedActorSystem) -> bool:
        async with member.lease("import", duration=10) as lease:
            await member.execute_many(commands, to="notes", timeout=300)
            return lease.is_held

    await cluster.start(3, members := Members(Slow))
    leader = await cluster.leader()
    assert await cluster.run_on(next(node for node in members if (node == leader) == on_leader), work)


async def hold(member: DistributedActorSystem, seconds: float = 0.2) -> int:
    async with member.lease("x", timeout=300) as lease:
        await asyncio.sleep(seconds)
        return lease.token


@pytest.mark.parametrize("has_machine", [False, True])
async def test_a_lease_outlasts_a_leader_whose_state_is_behind(cluster: Cluster, has_machine: bool) -> None:
    """LEASE-4: it applies its log again, or only keeps it."""

    def setup(member: DistributedActorSystem) -> None:
        if has_machine or member.node_id != "n3":
            member.replicate("notes", Slow())

    system = await cluster.start(3, setup)
    await system.execute(40, to="notes", timeout=90)
    holding = asyncio.create_task(cluster.run_on("n2", lambda member: hold(member, 60)))
    await asyncio.sleep(3)
    restarting = asyncio.create_task(cluster.restart("n3"))
    await asyncio.sleep(3)
    await system.transfer_leadership("n3")
    await asyncio.gather(holding, restarting)


def cut(cluster: Cluster, sender: str, receiver: str) -> None:
    computers = cluster.computers
    addresses = {name: host.address for name, host in zip(computers.names, computers.hosts, strict=True)}
    computers.network.cut(addresses[sender], addresses.get(receiver, "127.1.0.0"))


async def test_a_waiter_that_catches_up_by_a_snapshot_gets_the_free_lease(cluster: Cluster) -> None:
    """LEASE-2: its table was empty before, and is empty after."""
    await cluster.start(3, members := Members(), kept_entries=0)
    leader = await cluster.leader()
    late = next(node for node in members if node != leader)
    await cluster.run_on(late, lambda member: member.execute(0, to="notes"))
    cut(cluster, leader, late)
    first = asyncio.create_task(cluster.run_on(leader, hold))
    await asyncio.sleep(0.05)
    second = asyncio.create_task(cluster.run_on(late, hold))
    await asyncio.sleep(0.05)
    cluster.partition({late}, members.keys() - {late})
    await asyncio.sleep(20)
    await cluster.run_on(leader, lambda member: member.create_snapshot())
    cluster.heal()
    assert await first < await second


async def test_a_removed_member_loses_its_leases(cluster: Cluster) -> None:
    """ACTOR-51: it could go on renewing them, as a client."""
    system = await cluster.start(3, Members())
    holding = asyncio.create_task(cluster.run_on("n3", lambda member: hold(member, 200)))
    await asyncio.sleep(1)
    await system.change_members(remove=["n3"])
    with pytest.raises(LeaseLostError):
        await holding
    await cluster.run_on("n1", hold)


class Large(Notes):
    def apply(self, command: Any, at: LogPosition) -> bytes:
        return bytes(super().apply(command, at))


async def test_large_results_survive_a_failover(cluster: Cluster) -> None:
    """SESSION-3: the members forget them soon after the client has them."""
    system = await cluster.start(3, members := Members(Large))
    await system.execute(0, to="notes")
    cut(cluster, leader := await cluster.leader(), "test")
    sizes = [70_000, 1, 2_000_000, 70_001]
    call = asyncio.create_task(system.execute_many(sizes, to="notes", timeout=60))
    await asyncio.sleep(0.5)
    await cluster.kill(leader)
    assert list(map(len, await call)) == sizes
    await asyncio.sleep(5)
    for name, member in cluster.systems.items():
        assert members[name].lines == [0, *sizes]
        assert len(repr(member._parts.raft_host.applier.machines.sessions.dump())) < 1000

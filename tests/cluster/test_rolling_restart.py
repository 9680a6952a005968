"""The members of a cluster are shut down and started again, one at a time."""

import asyncio
from itertools import pairwise
from random import Random

import pytest

from casty import (
    Actor,
    ActorNotFoundError,
    ChangeRefusedError,
    Context,
    DistributedActorSystem,
    NotExecutedError,
)
from casty.testing import Cluster
from tests.cluster import harness
from tests.support import seeds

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


async def start_without_waiting(cluster: Cluster, name: str) -> DistributedActorSystem:
    """Start a stopped node, and return as soon as it listens."""
    computers = cluster.computers
    computers.start(computers.hosts[computers.names.index(name)])
    while name not in cluster.systems:
        await asyncio.sleep(0.001)
    return cluster.systems[name]


async def stall_at_random(cluster: Cluster, random: Random) -> None:
    """Now and then, freeze one node or all of them for long enough to cause an election."""
    while True:
        await asyncio.sleep(random.uniform(0, 20) * ELECTION_SECONDS)
        processes = [program.process for program in cluster.computers.programs.values()]
        for process in random.sample(processes, random.choice([1, len(processes)])):
            process.pause(random.uniform(1, 4) * ELECTION_SECONDS)
        await asyncio.sleep(4 * ELECTION_SECONDS)


@pytest.mark.extended
@seeds(4)
@pytest.mark.slow_except("0")
async def test_in_memory_cluster_survives_a_hasty_rolling_restart_with_stalls(
    cluster: Cluster, seed: int
) -> None:
    """MEMBERS-16: Each node is stopped as soon as the previous one has its state back, but not yet its vote."""
    random = Random(seed)
    applied: dict[str, list[str]] = {}

    def prepare(system: DistributedActorSystem) -> None:
        commands = applied[str(system.node_id)] = list[str]()
        system.set_apply_callback(commands.append)

    await cluster.start(
        random.choice([3, 4, 5]),
        prepare,
        persistence_dir=None,
        election_timeout=ELECTION_SECONDS,
        heartbeat_interval=ELECTION_SECONDS / 4,
    )
    assert await cluster.run_on(await cluster.leader(), lambda system: system.append_command("before"))

    stalls = asyncio.create_task(stall_at_random(cluster, random))
    for name in random.sample(sorted(applied), len(applied)):
        await cluster.stop(name)
        await start_without_waiting(cluster, name)
        async with asyncio.timeout(30):
            while not applied[name]:
                await asyncio.sleep(0.01)
    stalls.cancel()
    await asyncio.sleep(4 * ELECTION_SECONDS)

    await cluster.wait_ready()
    assert await cluster.run_on(await cluster.leader(), lambda system: system.append_command("after"))
    await cluster.wait_ready()
    assert all(commands == ["before", "after"] for commands in applied.values())


@pytest.mark.extended
async def test_stopping_voter_finds_a_restarted_node_that_has_no_seeds() -> None:
    """MEMBERS-16: Nobody has redialed the first node when the second is told to stop."""
    async with harness.cluster(3) as (first, second, third):
        await first.shutdown()
        await asyncio.sleep(20)
        async with harness.node(node_id="n1", port=first.listen.port) as restarted:
            await second.shutdown()
            await harness.append([restarted, third], "x")


async def test_voter_that_was_frozen_during_a_restart_waits_for_the_readmission(cluster: Cluster) -> None:
    """MEMBERS-16: When its shutdown begins, the voter believes that the old server is still connected."""
    await cluster.start(3, persistence_dir=None)
    leader = await cluster.leader()
    restarted, frozen = sorted(cluster.systems.keys() - {leader})
    cluster.pause(frozen)
    await cluster.kill(restarted)
    await start_without_waiting(cluster, restarted)
    await cluster.stop(frozen)
    assert await cluster.run_on(leader, lambda system: system.append_command("x"))


async def test_new_leader_does_not_start_the_wait_for_a_lost_server_again(cluster: Cluster) -> None:
    """MEMBERS-12: Leadership changes more often than the five election timeouts of that wait."""
    system = await cluster.start(3, persistence_dir=None, election_timeout=1)
    await cluster.stop("n3")
    restarted = await start_without_waiting(cluster, "n3")
    for leader in ("n1", "n2", "n1", "n2"):
        await system.transfer_leadership(leader)
        await asyncio.sleep(2)
    assert restarted.health().is_ready


@pytest.mark.parametrize("how", ["one by one", "together", "together, just after a restart"])
async def test_in_memory_cluster_stops_as_a_whole_without_waiting(cluster: Cluster, how: str) -> None:
    """MEMBERS-16"""
    await cluster.start(3, persistence_dir=None, election_timeout=1)
    if "restart" in how:
        await cluster.stop("n3")
        await start_without_waiting(cluster, "n3")
        await asyncio.sleep(0.5)
    # The leader may spend one election timeout on a transfer to a node that is stopping too.
    async with asyncio.timeout(2):
        if how == "one by one":
            for name in list(cluster.systems):
                await cluster.stop(name)
        else:
            await asyncio.gather(*map(cluster.stop, cluster.systems))


@pytest.mark.extended
async def test_wait_for_a_readmission_ends_within_the_shutdown_deadline(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    """MEMBERS-16, ACTOR-26: With this election timeout, the readmission would take 25 seconds."""
    await cluster.start(3, persistence_dir=None, election_timeout=5, shutdown_timeout=1)
    first, second = sorted(cluster.systems.keys() - {await cluster.leader()})
    await cluster.stop(first)
    await start_without_waiting(cluster, first)
    async with asyncio.timeout(9):
        await cluster.stop(second)
    assert f"node {second} stops although the cluster has not readmitted {first}" in caplog.text


async def test_advice_for_an_in_memory_cluster_without_a_majority_works(
    caplog: pytest.LogCaptureFixture,
) -> None:
    advice = "stop all nodes and then start them again"
    async with harness.cluster(2) as (first, second):
        await second.shutdown()
        await asyncio.sleep(5)
        async with harness.node(first, size=2, node_id="n2", port=second.listen.port) as restarted:
            for system in (first, restarted):
                with pytest.raises(TimeoutError, match=advice):
                    await system.wait_ready(1)
                with pytest.raises(ChangeRefusedError, match=advice):
                    await system.change_members(add=["n2"], timeout=1)
                with pytest.raises(NotExecutedError, match=advice):
                    await system.read_barrier(timeout=1)
    lines = [line for line in caplog.messages if "members add" in line or "stepping down" in line]
    assert lines
    assert all(advice in line for line in lines)

    async with (
        harness.node(size=2, node_id="n1", port=first.listen.port) as first,
        harness.node(first, size=2, node_id="n2", port=second.listen.port) as second,
    ):
        await harness.append([first, second], "x")

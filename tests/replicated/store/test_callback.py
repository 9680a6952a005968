"""The store next to the apply callback: one log, and two applied indexes."""

import asyncio
import json
from typing import Any

import pytest

from casty import DistributedActorSystem, NotExecutedError, ReentrancyError
from casty.testing import Cluster
from casty.types import LogPosition
from tests.replicated.inside import followers
from tests.replicated.scripts import ADD, COUNT, setup


class Commands(dict[str, list[Any]]):
    """A `setup` function that adds replicated actors and an apply callback, and lists each node's commands.

    Each command is the number of seconds that applying it takes.
    """

    def __call__(self, system: DistributedActorSystem) -> None:
        seen = self[str(system.node_id)] = []

        async def apply(seconds: float, at: LogPosition) -> None:
            if seconds:
                await asyncio.sleep(seconds)
            seen.append([seconds, at.index, at.term])

        setup(system)
        system.set_apply_callback(apply)
        system.set_snapshot_callbacks(lambda: json.dumps(seen).encode(), lambda data: restore(seen, data))


def restore(seen: list[Any], data: bytes) -> None:
    seen[:] = json.loads(data)


async def append(cluster: Cluster, *commands: float) -> None:
    """Append commands on the leader without waiting for them to be applied."""

    async def work(leader: DistributedActorSystem) -> None:
        calls = [asyncio.ensure_future(leader.append_command(each, timeout=None)) for each in commands]
        await asyncio.sleep(0.1)
        for call in calls:
            call.cancel()

    await cluster.run_on(await cluster.leader(), work)


@pytest.mark.extended
@pytest.mark.parametrize("commands", [[100], [0.5] * 200], ids=["hangs", "slow"])
@pytest.mark.parametrize("on_leader", [False, True])
@pytest.mark.slow_except("False-slow", "True-hangs")
async def test_actors_and_leases_do_not_wait_for_the_callback(
    cluster: Cluster, commands: list[float], on_leader: bool
) -> None:
    """[ACTOR-74], [ACTOR-51], LEASE-4, REPLICA-11: This still holds after a leader change.

    Only `read_barrier` waits for the callback.
    """
    system = await cluster.start(3, seen := Commands())
    node = await cluster.leader() if on_leader else (await followers(cluster))[0]
    await append(cluster, *commands)

    async def work(member: DistributedActorSystem) -> None:
        async with member.lease("import", duration=4, timeout=1):
            for count in range(1, 21):
                assert await member.ref("it").ask(ADD, timeout=1) == count
                assert await member.ref("it").ask(COUNT, timeout=1) == count
                await asyncio.sleep(1)
        assert member.last_applied < member.commit_index
        with pytest.raises((NotExecutedError, TimeoutError)):
            await member.read_barrier(timeout=1)
        await member.read_barrier(timeout=100)

    working = asyncio.create_task(cluster.run_on(node, work))
    await asyncio.sleep(5)
    await system.transfer_leadership()
    await working
    assert len(seen[node]) == len(commands)


@pytest.mark.extended
@pytest.mark.parametrize("has_callback", [False, True])
async def test_a_lease_outlasts_a_leader_whose_callback_is_behind(cluster: Cluster, has_callback: bool) -> None:
    """[ACTOR-74], LEASE-4: The new leader is either replaying its log or has no callback for it."""
    commands = Commands()

    async def hold(member: DistributedActorSystem) -> None:
        async with member.lease("x"):
            await asyncio.sleep(60)

    system = await cluster.start(
        3, lambda each: commands(each) if has_callback or each.node_id != "n3" else None
    )
    await system.transfer_leadership("n1")
    await append(cluster, 40)
    await asyncio.sleep(41)
    holding = asyncio.create_task(cluster.run_on("n2", hold))
    await asyncio.sleep(3)
    restarting = asyncio.create_task(cluster.restart("n3"))
    await asyncio.sleep(3)
    await system.transfer_leadership("n3")
    await asyncio.gather(holding, restarting)


@pytest.mark.extended
async def test_snapshot_captures_store_and_callback_state_at_the_same_index(cluster: Cluster) -> None:
    """[ACTOR-43], [ACTOR-74], REQUEST-5: The two agree although the store was ahead of the apply callback. A
    restart keeps the log positions.
    """
    system = await cluster.start(1, seen := Commands(), kept_entries=0)
    for count in (1, 2, 3):
        await append(cluster, 5)
        assert await system.ref("it").ask(ADD) == count
    saving = asyncio.create_task(cluster.run_on("n1", DistributedActorSystem.create_snapshot))
    await append(cluster, 5)
    assert await system.ref("it").ask(ADD) == 4
    assert await saving
    await asyncio.sleep(30)
    before = seen["n1"]
    await cluster.kill("n1")
    await cluster.restart("n1")
    assert (seen["n1"], await system.ref("it").ask(ADD)) == (before, 5)
    assert len({index for _, index, _ in before}) == 4


@pytest.mark.extended
async def test_a_read_after_a_barrier_misses_nothing(cluster: Cluster) -> None:
    """READ-1: The barrier works on every member, and fails within its timeout if there is no majority."""
    await cluster.start(3, seen := Commands())
    leader = await cluster.leader()
    for count, node in enumerate([*seen] * 4, 1):
        assert await cluster.run_on(leader, lambda member: member.append_command(0))
        await cluster.run_on(node, DistributedActorSystem.read_barrier)
        assert len(seen[node]) == count
    await asyncio.gather(*map(cluster.kill, await followers(cluster)))
    with pytest.raises(NotExecutedError, match=r"no leader confirmed the read within 0\.1 s"):
        await cluster.run_on(leader, lambda member: member.read_barrier(timeout=0.1))


async def test_the_callback_may_ask_a_replicated_actor_but_cannot_wait_for_itself(cluster: Cluster) -> None:
    """[ACTOR-36], [ACTOR-74]."""
    counts: list[int] = []

    def with_callback(system: DistributedActorSystem) -> None:
        async def apply(command: object) -> None:
            with pytest.raises(ReentrancyError, match=r"awaits read_barrier\(\)"):
                await system.read_barrier()
            counts.extend([await system.ref("it").ask(ADD), await system.ref("it").ask(COUNT)])

        setup(system)
        system.set_apply_callback(apply)

    await cluster.start(1, with_callback)
    assert await cluster.run_on("n1", lambda member: member.append_command("x"))
    assert counts == [1, 1]


@pytest.mark.extended
async def test_slow_apply_callback_does_not_cause_later_work_to_be_refused(cluster: Cluster) -> None:
    """COMMIT-4, [ACTOR-74] After slow commands, the leader still accepts messages to actors, and accepts a
    burst
    of commands once it has been idle.
    """
    await cluster.start(3, Commands())

    async def work(leader: DistributedActorSystem) -> None:
        for _ in range(2):
            await leader.append_command(2.0)
        assert await asyncio.gather(*(leader.ref("it").ask(ADD) for _ in range(300))) == list(range(1, 301))
        await asyncio.sleep(10)
        assert all(await asyncio.gather(*(leader.append_command(0.0) for _ in range(100))))

    await cluster.run_on(await cluster.leader(), work)

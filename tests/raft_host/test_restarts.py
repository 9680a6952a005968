"""Restarts: a node keeps its log, its snapshot and its membership."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from casty import DistributedActorSystem
from tests.cluster.harness import (
    BOUND,
    Cart,
    Recorder,
    append,
    cluster,
    durable,
    free_port,
    leader_of,
    node,
    others,
    set_core_options,
    until,
    within,
)
from tests.network.inside import identity_of, node_of
from tests.raft_host.harness import raft_of

pytestmark = pytest.mark.extended


async def test_a_restarted_cluster_has_lost_nothing(tmp_path: Path) -> None:
    """PERSIST-1, COMMIT-3, LAUNCH-6: Nodes keep their identities, and all commands are applied again."""
    async with cluster(each=durable(tmp_path)) as nodes:
        leader = await leader_of(nodes)
        assert await asyncio.gather(*(leader.append_command(n) for n in range(20))) == [True] * 20
        assert leader.persistence_dir == tmp_path / str(leader.node_id)
        before = {node_of(each).server for each in nodes}
        term = raft_of(leader).status().term
    async with cluster(each=lambda n: {**durable(tmp_path)(n), "node_id": None}) as nodes:
        machines = [Recorder(each) for each in nodes]
        assert {node_of(each).server for each in nodes} == before
        leader = await append(nodes, "again")
        await until(lambda: all(machine.commands == [*range(20), "again"] for machine in machines))
        assert raft_of(leader).status().term > term


@pytest.mark.real_time
async def test_a_snapshot_replaces_the_log_and_survives_a_restart(tmp_path: Path) -> None:
    """SNAP-9, COMMIT-3: The leader and the followers each take a snapshot, and keep it across a restart."""
    async with cluster(each=durable(tmp_path)) as nodes:
        carts = [Cart(each) for each in nodes]
        leader = await leader_of(nodes)
        for number in range(10):
            assert await leader.append_command({"key": f"k{number % 3}", "value": number})
        await until(lambda: all(each.last_applied == 11 for each in nodes))
        for each in nodes:
            assert await each.create_snapshot() is True
            await until(lambda each=each: raft_of(each).log.base_index == 11)
            assert await each.create_snapshot() is False
        assert await leader.append_command({"key": "last", "value": 1})
        await until(lambda: all("last" in cart.state for cart in carts))
        state = carts[0].state
    async with cluster(each=durable(tmp_path)) as nodes:
        carts = [Cart(each) for each in nodes]
        await append(nodes, {"key": "more", "value": 2})
        await until(lambda: all(cart.state == {**state, "more": 2} for cart in carts))
        assert [cart.restored for cart in carts] == [1, 1, 1]


async def test_a_follower_that_lacks_dropped_entries_gets_the_snapshot_in_chunks(tmp_path: Path) -> None:
    """SNAP-2, SNAP-4, SNAP-8: No chunk exceeds chunk_bytes_max."""
    async with cluster(each=durable(tmp_path), max_frame_size=64 << 10) as nodes:
        carts = {each.node_id: Cart(each) for each in nodes}
        leader = await append(nodes, {"key": "a", "value": "x"})
        away = others(nodes, leader)[0]
        name = identity_of(away).node_id
        await away.shutdown()
        for number in range(10):
            assert await leader.append_command({"key": f"k{number}", "value": "y" * 30_000})
        for each in others(nodes, away):
            await until(lambda each=each: each.last_applied == leader.commit_index)
            assert await each.create_snapshot()
        back = node(leader, persistence_dir=tmp_path / name, max_frame_size=64 << 10)
        cart = Cart(back)
        async with back:
            await until(lambda: cart.state == carts[leader.node_id].state)
            assert cart.restored == 1
            assert raft_of(back).log.base_index == raft_of(leader).status().snapshot_index
            assert await leader.append_command({"key": "z", "value": 1})
            await until(lambda: "z" in cart.state)


async def test_an_entry_that_no_longer_fits_a_frame_does_not_end_the_leader(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """LEADER-8: If `max_frame_size` is lowered below the size of a stored entry, only followers that
    lack the entry are affected.
    """
    async with cluster(each=durable(tmp_path), max_frame_size=1 << 20) as nodes:
        leader = await leader_of(nodes)
        away, third = others(nodes, leader)
        await away.shutdown()
        assert await leader.append_command("x" * 100_000)
        await until(lambda: third.commit_index == leader.commit_index)
    async with contextlib.AsyncExitStack() as stack:
        again: list[DistributedActorSystem] = []
        for name in (leader.node_id, third.node_id, away.node_id):
            one = node(*again[:1], persistence_dir=tmp_path / str(name), max_frame_size=64 << 10)
            again.append(await stack.enter_async_context(one))
        await until(lambda: "cannot be brought up to date" in caplog.text)
        await append(again, "y")
        assert [node_of(one).failure.error for one in again] == [None] * 3


async def test_snapshot_every_compacts_the_log_by_itself(tmp_path: Path) -> None:
    """SNAP-9."""
    async with cluster(1, each=durable(tmp_path), snapshot_every=5) as (alone,):
        Cart(alone)
        for number in range(23):
            assert await alone.append_command({"key": "k", "value": number})
        raft = raft_of(alone)
        await until(lambda: raft.log.base_index >= 20)
        assert raft.log.last_index == 24


async def test_a_snapshot_above_the_limit_is_not_saved() -> None:
    """SNAP-3: A snapshot above snapshot_bytes_max could not be sent, so a lagging follower would never catch
    up.
    """
    alone = node(size=1)
    set_core_options(alone, snapshot_bytes_max=99)
    sizes = [100, 9]
    alone.set_apply_callback(lambda command: None)
    alone.set_snapshot_callbacks(lambda: bytes(sizes.pop(0)), lambda data: None)
    async with alone:
        await alone.wait_ready(BOUND)
        await append([alone], 1)
        with pytest.raises(ValueError, match=r"the snapshot has \d+ bytes or more; the limit is 99"):
            await alone.create_snapshot()
        before = raft_of(alone).log.base_index
        assert await alone.create_snapshot()
        await until(lambda: raft_of(alone).log.base_index > before == 0)


async def test_members_find_each_other_when_their_seeds_have_left(tmp_path: Path) -> None:
    """STORE-19: The only seed of n4 and n5 is n1, which has been removed and stopped by the time
    they restart.
    """
    times = {"heartbeat_interval": 0.05, "election_timeout": 0.5}
    async with cluster(1, each=durable(tmp_path), **times) as (n1,):
        seed, places = str(n1.listen), {name: free_port() for name in ("n4", "n5")}

        def start(name: str) -> DistributedActorSystem:
            return node(seed, node_id=name, port=places[name], persistence_dir=tmp_path / name)

        async with start("n4") as n4, start("n5") as n5:
            await within(n1.change_members(["n4", "n5"], ["n1"]))
            await append([n4, n5], "before")
            await n1.shutdown()
    async with start("n4") as n4, start("n5") as n5:
        await append([n4, n5], "after")

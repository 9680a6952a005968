"""`wait_ready`: it returns when a leader is known and earlier commits are applied here."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from casty import CommitUncertainError, DistributedActorSystem, StorageError, SystemStoppedError
from casty.base import _protocol as p
from casty.raft.types import NodeId
from tests.cluster.harness import (
    BOUND,
    Cart,
    Recorder,
    accepted,
    append,
    cluster,
    durable,
    leader_of,
    node,
    others,
    until,
    within,
)
from tests.network.inside import mesh_of, node_of
from tests.raft_host.harness import raft_of
from tests.raft_host.inside import raft_host_of
from tests.support import settle


async def filled(directory: Path, commands: int) -> None:
    """Prepare three nodes' disks with applied commands, half of them in a snapshot."""
    async with cluster(each=durable(directory)) as nodes:
        carts = [Cart(each) for each in nodes]
        leader = await leader_of(nodes)
        for half in (range(commands // 2), range(commands // 2, commands)):
            puts = ({"key": str(number), "value": number} for number in half)
            assert all(await asyncio.gather(*(leader.append_command(put, timeout=BOUND) for put in puts)))
            await until(lambda: len({each.last_applied for each in nodes}) == 1)
            if half.start == 0:
                assert all([await each.create_snapshot() for each in nodes])
        assert all(len(cart.state) == commands for cart in carts)


def restarted(directory: Path, number: int, *seeds: object) -> tuple[DistributedActorSystem, Cart]:
    name = f"n{number}"
    again = node(*seeds, node_id=name, persistence_dir=directory / name)
    return again, Cart(again)


@pytest.mark.extended
async def test_a_node_that_restarts_alone_is_not_ready_and_says_what_is_missing(tmp_path: Path) -> None:
    """[ACTOR-38], FORM-6: A snapshot shows that the cluster has formed, not that it has a leader.

    COMMIT-3: When the wait ends, the leader and the follower have applied everything that was committed.
    """
    await filled(tmp_path, 300)
    alone, cart = restarted(tmp_path, 1)
    async with alone:
        with pytest.raises(TimeoutError) as raised:
            await alone.wait_ready(0.05)
        assert str(raised.value).startswith(
            "this node found no leader within 0.05 s: it is a member of the cluster of n1, n2, n3; "
            "1 of them is connected (n1), and 2 of 3 are needed to elect a leader"
        )
        waiting = asyncio.create_task(alone.wait_ready(BOUND))
        second, other = restarted(tmp_path, 2, alone)
        async with second:
            await within(second.wait_ready())
            assert len(other.state) == 300
            await waiting
            assert len(cart.state) == 300
            assert alone.leader_id == second.leader_id is not None
            assert alone.is_leader is not second.is_leader


async def test_a_node_alone_is_ready_when_it_leads_and_has_applied_its_log(tmp_path: Path) -> None:
    """COMMIT-1, LEADER-2: `is_leader` is accurate as soon as the wait returns."""
    for boot in range(3):
        alone = node(size=1, node_id="n1", persistence_dir=tmp_path / "d")
        recorder = Recorder(alone)
        async with alone:
            await alone.wait_ready(BOUND)
            assert len(recorder.commands) == boot * 50
            assert alone.is_leader
            assert all(await asyncio.gather(*(alone.append_command(number) for number in range(50))))
            await alone.wait_ready(0)  # a leader knows at once


@pytest.mark.extended
async def test_wait_ready_waits_for_a_slow_apply_callback_until_its_timeout(tmp_path: Path) -> None:
    """COMMIT-3: A node is ready only when it has applied the committed entries."""
    async with cluster(each=durable(tmp_path)) as nodes:
        for each in nodes:
            each.set_apply_callback(lambda command: None)
        leader = await append(nodes, 0)
        assert all(await asyncio.gather(*(leader.append_command(number) for number in range(1, 30))))
        late = others(nodes, leader)[0]
        await late.shutdown()
        again = node(leader, node_id=late.node_id, persistence_dir=tmp_path / str(late.node_id))
        free = asyncio.Semaphore(0)
        seen: list[Any] = []

        async def apply(command: Any) -> None:
            await free.acquire()
            seen.append(command)

        again.set_apply_callback(apply)
        async with again:
            waiting = [asyncio.create_task(again.wait_ready()) for _ in range(3)]
            for _ in range(16):
                free.release()
            await until(lambda: len(seen) == 16)
            with pytest.raises(TimeoutError) as raised:
                await again.wait_ready(1.0)
            assert str(raised.value).startswith(
                f"this node was not ready within 1 s: leader {leader.node_id} is"
            )
            assert (
                f" is known; 17 of {leader.commit_index} entries are applied here; the apply callback"
                in str(raised.value)
            )
            assert not any(task.done() for task in waiting)
            for _ in range(20):
                free.release()
            await within(asyncio.gather(*waiting))
            assert seen == list(range(30))


async def test_append_entries_sent_before_wait_ready_does_not_make_a_follower_ready() -> None:
    """[ACTOR-38], PEER-6: An AppendEntries sent before the call does not cover what was committed in the
    meantime.
    """
    async with cluster() as nodes:
        machines = {each.node_id: Recorder(each) for each in nodes}
        leader = await append(nodes, "first")
        late = others(nodes, leader)[0]
        await late.wait_ready(BOUND)
        connection = accepted(late, str(leader.node_id), "raft")
        connection.hold()
        assert await leader.append_command("second")  # with the other follower's help
        waiting = asyncio.create_task(late.wait_ready(BOUND))
        await until(lambda: raft_host_of(late).readiness.waiters)
        request = connection._decoder.next_frame()  # the oldest held frame, sent before the call
        assert request is not None
        assert request.type == p.APPEND_ENTRIES_REQ
        mesh_of(late).frame_received(connection, request)
        await settle()
        assert late.commit_index < leader.commit_index
        assert not waiting.done()
        connection.release()
        await waiting
        assert machines[late.node_id].commands == ["first", "second"]


@pytest.mark.extended
async def test_each_ready_node_has_all_earlier_commands() -> None:
    """When `wait_ready` returns, the node has applied all earlier commands. The test repeats this to
    find races.
    """
    async with cluster(heartbeat_interval=0.02) as nodes:
        machines = [Recorder(each) for each in nodes]
        for number in range(25):
            await append(nodes, number)
            await within(asyncio.gather(*(each.wait_ready() for each in nodes)))
            assert [machine.commands[-1] for machine in machines] == [number] * 3


async def test_wait_ready_continues_with_a_new_leader_if_the_old_one_fails() -> None:
    """[ACTOR-38], ELECT-1: The old leader fails during the wait."""
    async with cluster() as nodes:
        machines = {each.node_id: Recorder(each) for each in nodes}
        leader = await append(nodes, "x")
        left = others(nodes, leader)
        for each in left:
            accepted(each, str(leader.node_id), "raft").hold()
        waiting = [asyncio.create_task(each.wait_ready()) for each in left]
        await until(lambda: all(raft_host_of(each).readiness.waiters for each in left))
        assert not any(task.done() for task in waiting)
        await leader.shutdown()
        await within(asyncio.gather(*waiting))
        assert [machines[each.node_id].commands for each in left] == [["x"]] * 2
        assert {each.leader_id for each in left} <= {each.node_id for each in left}


async def test_a_leader_without_a_majority_stops_being_ready() -> None:
    """LEADER-4: The leader stops being ready within the documented time."""
    async with cluster(2, election_timeout=0.2) as nodes:
        leader = await leader_of(nodes)
        await others(nodes, leader)[0].shutdown()
        await until(lambda: not leader.is_leader)
        with pytest.raises(TimeoutError, match=r"found no leader .* 2 of them are connected|of 2"):
            await leader.wait_ready(0.01)


async def test_wait_ready_names_a_missing_restore_callback(tmp_path: Path) -> None:
    """SNAP-6: Without a restore callback, nothing after the snapshot can be applied."""
    async with cluster(1, each=durable(tmp_path)) as (alone,):
        Cart(alone)
        assert await alone.append_command({"key": "k", "value": 1})
        assert await alone.create_snapshot()
    again = node(size=1, persistence_dir=tmp_path / "n1")
    again.set_apply_callback(lambda command: None)
    async with again:
        await until(lambda: again.commit_index == 3)
        with pytest.raises(TimeoutError) as raised:
            await again.wait_ready(0.01)
        text = "leader n1 is known; 0 of 3 entries are applied here; a snapshot needs set_snapshot_callbacks()"
        assert str(raised.value) == f"this node was not ready within 0.01 s: {text}"
        restored: list[bytes] = []
        again.set_snapshot_callbacks(bytes, restored.append)
        await again.wait_ready(BOUND)
        assert restored == [b'{"k": 1}']


async def test_a_callback_may_shut_its_node_down() -> None:
    """[ACTOR-27] An apply callback can call `shutdown` without deadlock, because shutdown does not wait
    for that callback.
    """
    alone = node(size=1, node_id="n1")

    async def apply(command: object) -> None:
        await alone.shutdown()

    alone.set_apply_callback(apply)
    async with alone:
        await alone.wait_ready(BOUND)
        with pytest.raises(CommitUncertainError):
            await within(alone.append_command("x", timeout=None))


async def test_node_without_an_apply_callback_is_ready_once_entries_are_committed() -> None:
    """COMMIT-3."""
    async with cluster() as nodes:
        leader = await append(nodes, "x")
        for each in nodes:
            await each.wait_ready(BOUND)
            assert each.commit_index >= 2
            assert each.last_applied == 1  # the first entry is not a command
        recorder = Recorder(others(nodes, leader)[0])
        await others(nodes, leader)[0].wait_ready(BOUND)
        assert recorder.commands == ["x"]


@pytest.mark.extended
async def test_a_learner_is_ready_when_it_has_the_log(tmp_path: Path) -> None:
    """FORM-13, MEMBERS-6."""
    async with cluster(each=durable(tmp_path)) as nodes:
        leader = await append(nodes, 1)
        lost = others(nodes, leader)[0]
        await lost.shutdown()
        shutil.rmtree(tmp_path / str(lost.node_id))
        back = node(leader, node_id=lost.node_id, persistence_dir=tmp_path / str(lost.node_id))
        recorder = Recorder(back)
        async with back:
            await back.wait_ready(BOUND)
            assert recorder.commands == [1]


async def test_wait_ready_cleans_up_after_success_timeout_and_cancellation() -> None:
    async with cluster() as nodes:
        follower = others(nodes, await leader_of(nodes))[0]
        await asyncio.gather(*(follower.wait_ready(BOUND) for _ in range(20)))
        with pytest.raises(TimeoutError):
            await follower.wait_ready(0)
        leaving = asyncio.create_task(follower.wait_ready())
        await asyncio.sleep(0)
        leaving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await leaving
        assert not raft_host_of(follower).readiness.waiters
        assert len(mesh_of(follower).pings) == 0
        raft = raft_of(follower)
        await until(lambda: not raft._state.barriers)
        assert not raft_host_of(follower).applier._callback.applied._waiting
        assert not raft_host_of(follower).applier.in_store._waiting


async def test_wait_ready_waits_for_the_node_to_start(tmp_path: Path) -> None:
    """`wait_ready` raises if the start fails or the node is shut down."""
    starting = node(size=1, node_id="n1", persistence_dir=tmp_path / "d")
    serving = asyncio.create_task(starting.serve())
    await asyncio.sleep(0)
    assert raft_host_of(starting).raft is None
    await starting.wait_ready(BOUND)
    assert starting.is_leader
    second = node(size=1, node_id="n1", persistence_dir=tmp_path / "d")
    failing = asyncio.create_task(second.serve())
    await asyncio.sleep(0)
    with pytest.raises(SystemStoppedError):
        await second.wait_ready(BOUND)
    with pytest.raises(StorageError):
        await failing
    await starting.shutdown()
    await within(serving)


async def test_wait_ready_fails_if_the_state_machine_fails() -> None:
    """PERSIST-4: A node on which Raft has stopped can never become ready."""
    with pytest.raises(StorageError, match="no sense"):  # noqa: PT012 (the block is what raises)
        async with cluster(1) as (alone,):
            go = asyncio.Event()

            async def apply(command: object) -> None:
                await go.wait()

            alone.set_apply_callback(apply)
            appending = asyncio.create_task(alone.append_command("x", timeout=None))
            await until(lambda: alone.commit_index == 2)
            waiting = asyncio.create_task(alone.wait_ready())
            await until(lambda: raft_host_of(alone).applier._callback.applied._waiting)
            node_of(alone).failure.set_error(StorageError("no sense"))
            try:
                await asyncio.sleep(BOUND)
            finally:
                with pytest.raises(StorageError, match="no sense"):
                    await waiting
                with pytest.raises(CommitUncertainError, match="no sense"):
                    await appending
                go.set()


async def test_wait_ready_ignores_the_pong_of_a_keepalive_ping() -> None:
    """PEER-8: `wait_ready` sends its own ping to the leader, because the pong of an earlier one may
    predate the call.
    """
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        follower = others(nodes, leader)[0]
        connection = accepted(follower, str(leader.node_id), "raft")
        connection.heard_at -= 60
        connection.hold()
        node_of(follower).tick()
        waiting = asyncio.create_task(follower.wait_ready(BOUND))
        waiters = raft_host_of(follower).readiness.waiters
        await until(lambda: any(each.pings for each in waiters))
        (waiter,) = waiters
        assert set(waiter.pings.values()).isdisjoint({0})
        connection.release()
        await waiting
        assert NodeId(str(leader.node_id)) == follower.leader_id

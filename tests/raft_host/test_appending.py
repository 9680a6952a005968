"""`append_command`: its results and errors, and what the callbacks get."""

import asyncio
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

import pytest

from casty import (
    CommitUncertainError,
    DistributedActorSystem,
    SerializationError,
    StorageError,
)
from tests.cluster.actors import Point
from tests.cluster.harness import (
    Recorder,
    append,
    client,
    cluster,
    durable,
    leader_of,
    node,
    others,
    until,
    within,
)
from tests.raft_host.harness import raft_of
from tests.raft_host.inside import raft_host_of
from tests.serialization.inside import types_of


@dataclass(frozen=True)
class Order:
    item: str


async def test_three_nodes_form_one_cluster_and_apply_the_same_commands() -> None:
    """FORM-3, COMMIT-3: `wait_ready`, `is_leader` and `leader_id` reflect the cluster's state."""
    async with cluster() as nodes:
        machines = [Recorder(each) for each in nodes]
        leader = await leader_of(nodes)
        assert [each.leader_id for each in nodes] == [leader.node_id] * 3
        commands: list[object] = [{"action": "set", "key": "x", "value": n} for n in range(50)]
        outcomes = await asyncio.gather(*(leader.append_command(command) for command in commands))
        assert outcomes == [True] * 50
        await until(lambda: all(machine.commands == commands for machine in machines))
        assert len({each.commit_index for each in nodes}) == 1
        assert leader.last_applied == leader.commit_index == 51
        assert len({raft_of(each).configuration for each in nodes}) == 1


async def test_append_command_returns_false_only_if_nothing_was_appended() -> None:
    """COMMIT-4; rules 27b and 55: `append_command` returns False on a follower, on a node without Raft, and
    during startup.
    """
    async with cluster() as nodes, client(nodes[0]) as outside:
        machines = [Recorder(each) for each in nodes]
        leader = await leader_of(nodes)
        for each in [*others(nodes, leader), outside]:
            assert await each.append_command("x") is False
        with pytest.raises(RuntimeError, match="requires a cluster member"):
            await outside.wait_ready()
        assert await leader.append_command("y")
        await until(lambda: all(machine.commands == ["y"] for machine in machines))
    starting = node(size=1, node_id="n")
    serving = asyncio.create_task(starting.serve())
    await asyncio.sleep(0)
    assert raft_host_of(starting).raft is None
    assert await starting.append_command("x") is False
    await starting.shutdown()
    await asyncio.gather(serving, return_exceptions=True)


async def test_a_loop_of_retries_does_not_block_other_tasks() -> None:
    """A refused `append_command` yields to the event loop, so a retry loop cannot keep the node from
    becoming leader.
    """
    async with node(size=1, node_id="a") as alone:
        await within(_try_again_and_again(alone))


async def _try_again_and_again(system: DistributedActorSystem) -> None:
    while not await system.append_command("x"):
        pass


async def test_a_leader_without_a_majority_raises_commit_uncertain() -> None:
    """COMMIT-4, LEADER-4: The call raises at its timeout or when the leader steps down, and never returns
    False.
    """
    async with cluster(election_timeout=1.0) as nodes:
        leader = await leader_of(nodes)
        await asyncio.gather(*(each.shutdown() for each in others(nodes, leader)))
        with pytest.raises(
            CommitUncertainError, match=r"within 0\.01 s; it may still be applied.* retry only if"
        ):
            await leader.append_command("x", timeout=0.01)
        with pytest.raises(CommitUncertainError, match="leadership was lost"):
            await within(leader.append_command("x", timeout=None))
        assert not leader.is_leader
        assert leader.leader_id is None
        assert await leader.append_command("x") is False


async def test_a_cancelled_append_leaves_no_inflight_call() -> None:
    """Cancelling `append_command` removes its pending call, although the command may still be committed."""
    async with cluster(1) as (alone,):
        appending = asyncio.create_task(alone.append_command("x"))
        await asyncio.sleep(0)
        appending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await appending
        assert await alone.append_command("y")
        assert not raft_host_of(alone).proposals._appending


async def test_a_slow_callback_causes_no_election() -> None:
    """MSG-6, COMMIT-4: Callbacks run outside the steps of the Raft core."""
    async with cluster(election_timeout=0.8) as nodes:
        leader = await leader_of(nodes)
        term = raft_of(leader).status().term
        free = asyncio.Event()

        async def apply(_: object) -> None:
            await free.wait()

        for each in nodes:
            each.set_apply_callback(apply)
        appending: list[asyncio.Task[bool]] = []
        for index in range(2, 12):  # each round takes a step of every node
            appending.append(asyncio.create_task(leader.append_command("x", timeout=None)))
            await until(lambda index=index: all(each.commit_index == index for each in nodes))
        assert not any(append.done() for append in appending)
        assert raft_of(leader).status().term == term
        free.set()
        assert await within(asyncio.gather(*appending)) == [True] * 10


async def test_a_callback_that_is_set_late_gets_everything_from_the_start() -> None:
    """COMMIT-3, COMMIT-4: Without a callback, True means committed. With one, it means applied here."""
    async with cluster(1) as (alone,):
        for number in range(200):
            assert await alone.append_command(number)
        assert alone.last_applied == 1, "the first entry is not a command"
        machine = Recorder(alone)
        assert await alone.append_command("last")
        assert machine.commands == [*range(200), "last"]


async def test_commands_may_be_dataclasses_named_in_the_callbacks_annotation() -> None:
    """VALUE-2: The annotation is enough for every node to decode and apply the command, without
    registration.
    """
    async with cluster(trusted_modules=()) as nodes:
        seen: list[list[Order]] = []
        for each in nodes:
            orders: list[Order] = []

            def apply(command: Order, orders: list[Order] = orders) -> None:
                orders.append(command)

            each.set_apply_callback(apply)
            seen.append(orders)
        mine = Order("tea")
        leader = await append(nodes, mine)
        await until(lambda: seen == [[mine]] * 3)
        assert seen[nodes.index(leader)][0] is not mine


@pytest.mark.extended
async def test_a_command_that_a_node_cannot_read_halts_its_callback() -> None:
    """COMMIT-3: A node halts at a command that it cannot decode, instead of applying later ones without it."""
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        other = others(nodes, leader)[0]
        types_of(other)._trusted = ()
        seen: list[object] = []
        other.set_apply_callback(seen.append)
        leader.register_type(Point)
        assert await leader.append_command(Point(1))
        assert await leader.append_command(2)
        for call in (other.wait_ready(), other.append_command(1, forward=True)):
            with pytest.raises(StorageError, match=r"entry 2 cannot be decoded.*register_type"):
                await call
        assert seen == []


@pytest.mark.extended
@pytest.mark.parametrize("form", ["function", "partial", "method"])
async def test_commands_may_be_dataclasses_of_the_callbacks_own_package(form: str, tmp_path: Path) -> None:
    """VALUE-2, COMMIT-3: Such commands need no registration, either on followers or when a node replays
    its log after a restart.
    """

    class Kept:
        def __init__(self) -> None:
            self.orders: list[Any] = []

        def apply(self, command):
            self.orders.append(command)

    def keep(orders, command):
        orders.append(command)

    each = durable(tmp_path)
    for boot in (1, 2):
        async with cluster(each=each) as nodes:
            kept = [Kept() for _ in nodes]
            for system, here in zip(nodes, kept, strict=True):
                forms: dict[str, Any] = {
                    "function": lambda command, here=here: here.orders.append(command),
                    "partial": partial(keep, here.orders),
                    "method": here.apply,
                }
                system.set_apply_callback(forms[form])
            if boot == 1:
                await append(nodes, Order("tea"))
            await until(lambda kept=kept: all(here.orders == [Order("tea")] for here in kept))


@dataclass
class Offer:
    """A command that rejects expired offers in `__post_init__`, as input validation might."""

    until: int
    now: ClassVar[int] = 0

    def __post_init__(self) -> None:
        if self.until < self.now:
            raise ValueError("the offer has expired")


@pytest.mark.extended
async def test_committed_command_is_replayed_even_if_its_validation_now_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """COMMIT-6: A class may validate its fields; old commands are still applied after a restart and by late
    members.
    """
    each = durable(tmp_path)
    for now in (0, 10):
        monkeypatch.setattr(Offer, "now", now)
        async with cluster(each=each) as nodes:
            machines = [Recorder(system) for system in nodes]
            if now == 0:
                await append(nodes, Offer(5))
            await until(lambda machines=machines: all(len(each.commands) == 1 for each in machines))
            assert [vars(command) for machine in machines for command in machine.commands] == [{"until": 5}] * 3


async def test_a_command_that_only_its_sender_could_read_is_refused_before_it_is_appended() -> None:
    """VALUE-2, COMMIT-3: Once committed, such a command would stop Raft on every other node."""
    applied: list[Any] = []
    async with cluster(1) as (alone,):
        # This callback's package and annotations do not name the command's class.
        alone.set_apply_callback(applied.append)
        with pytest.raises(
            SerializationError, match=r"type .*test_appending:Order may be unknown to other members"
        ) as raised:
            await alone.append_command({"orders": [Order("tea")]})
        assert "the apply callback with it, or call system.register_type(Order)" in str(raised.value)
        assert "replicate" not in str(raised.value)
        alone.register_type(Order)
        assert await alone.append_command({"orders": [Order("tea")]})
    assert applied == [{"orders": [Order("tea")]}]


@pytest.mark.extended
async def test_very_many_small_commands_fit_their_frames() -> None:
    """LEADER-8: Appends respect frame_bytes_max and batch_bytes_max, even with the smallest allowed
    frame size.
    """
    # Three nodes that share a loop respond slowly while it encodes thousands of commands.
    async with cluster(max_frame_size=64 << 10, election_timeout=2.5) as nodes:
        machines = [Recorder(each) for each in nodes]
        leader = await leader_of(nodes)
        # The overhead alone of 2,500 empty entries exceeds a frame.
        for _ in range(2):
            outcomes = await asyncio.gather(*(leader.append_command(None) for _ in range(2500)))
            assert outcomes == [True] * 2500
        await until(lambda: all(len(machine.commands) == 5000 for machine in machines))

"""`execute` and `read_barrier`: commands and reads from any node."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from casty import (
    ApplyError,
    CommitUncertainError,
    DistributedActorSystem,
    MessageTooLargeError,
    NotExecutedError,
    ReentrancyError,
    Request,
    ResultLostError,
    SerializationError,
    StateMachine,
    SystemStoppedError,
)
from casty.base._protocol import FRAME_BYTES_MAX
from casty.raft.types import NodeId
from casty.replicated import log_client
from casty.replicated.sessions import Limits
from casty.types import LogPosition
from tests.cluster.harness import (
    BOUND,
    client,
    cluster,
    durable,
    leader_of,
    meshed,
    node,
    others,
    until,
    within,
)


@dataclass(frozen=True)
class Add(Request[int]):
    amount: int


@dataclass(frozen=True)
class Unknown:
    pass


class Total(StateMachine[Add | str, Any]):
    """Adds, and remembers each command and its position."""

    def __init__(self) -> None:
        self.total = 0
        self.seen: list[tuple[Add | str, LogPosition]] = []

    def apply(self, command: Add | str, at: LogPosition) -> Any:
        self.seen.append((command, at))
        match command:
            case Add(amount):
                self.total += amount
                return self.total
            case "list":
                return self.seen
            case "object":
                return object()
            case "long":
                return bytes(FRAME_BYTES_MAX)
            case _:
                raise ValueError(command)

    def snapshot(self) -> bytes:
        return str(self.total).encode()

    def restore(self, data: bytes) -> None:
        self.total = int(data)


def with_totals(nodes: list[DistributedActorSystem], name: str = "total") -> list[Total]:
    totals = [Total() for _ in nodes]
    for each, total in zip(nodes, totals, strict=True):
        each.replicate(name, total)
    return totals


async def test_every_node_executes_commands_and_gets_their_results() -> None:
    """SESSION-2, SESSION-7: on a member the command is then applied here; a client is no member."""
    async with cluster() as nodes, client(nodes[0], node_id="c") as outside:
        totals = with_totals(nodes)
        await meshed(*nodes, outside)
        for count, each in enumerate([*nodes, outside], 1):
            assert await within(each.execute(Add(1), to="total")) == count
            if each is not outside:
                assert totals[nodes.index(each)].total == count
        await until(lambda: {total.total for total in totals} == {4})
        assert len({tuple(total.seen) for total in totals}) == 1


async def test_a_node_gets_results_before_it_is_added_and_after_it_is_removed() -> None:
    """SESSION-7: it has no log, so it cannot apply the command here."""
    async with cluster() as nodes, node(nodes[0], node_id="extra") as extra:
        totals = with_totals([*nodes, extra])
        await meshed(*nodes, extra)
        assert await within(extra.execute(Add(1), to="total")) == 1
        await within(extra.change_members(add=["extra"]))
        assert await within(extra.execute(Add(1), to="total")) == 2
        assert totals[3].total == 2
        await within(nodes[0].change_members(remove=["extra"]))
        await until(lambda: len(extra.members) == 3)
        assert await within(extra.execute(Add(1), to="total")) == 3


async def test_commands_of_one_node_take_effect_in_call_order() -> None:
    """SESSION-2, also while many are on their way; the results come in the order of the commands."""
    async with cluster() as nodes:
        totals = with_totals(nodes)
        results = await asyncio.gather(
            *(within(each.execute_many([Add(1)] * 100, to="total", timeout=BOUND)) for each in nodes)
        )
        assert all(result == sorted(result) for result in results)
        assert sorted(chain(*results)) == list(range(1, 301))
        await until(lambda: [total.total for total in totals] == [300] * 3)


async def test_a_command_takes_effect_once_whatever_the_leaders_do() -> None:
    """SESSION-2: each node adds while the leadership is handed over again and again."""
    async with cluster() as nodes:
        totals = with_totals(nodes)
        over = False
        count = 0

        async def work(each: DistributedActorSystem) -> None:
            nonlocal count
            while not over:
                await each.execute(Add(1), to="total", timeout=BOUND)
                count += 1

        tasks = [asyncio.create_task(work(each)) for each in nodes for _ in range(3)]
        for _ in range(6):
            await within(nodes[0].transfer_leadership())
            wanted = count + 10
            while count < wanted:
                await asyncio.sleep(0.002)
        over = True
        await within(asyncio.gather(*tasks))
        await until(lambda: [total.total for total in totals] == [count] * 3)


async def test_the_leader_dies_and_the_next_one_executes_the_command() -> None:
    """SESSION-2: no client sees more than a delay."""
    async with cluster() as nodes:
        totals = with_totals(nodes)
        leader = await leader_of(nodes)
        rest = others(nodes, leader)
        assert await within(rest[0].execute(Add(1), to="total")) == 1
        leader._parts.raft_host.end(SystemStoppedError("gone"), CommitUncertainError("gone"))  # no handing over
        calls = [asyncio.create_task(each.execute(Add(1), to="total", timeout=BOUND)) for each in rest * 5]
        await leader.shutdown()
        assert sorted(await within(asyncio.gather(*calls))) == list(range(2, 12))
        await until(
            lambda: {total.total for total in totals if total is not totals[nodes.index(leader)]} == {11}
        )


async def test_a_later_call_does_not_overtake_a_batch() -> None:
    """SESSION-2: the commands of one node take effect in the order of the calls."""
    async with cluster() as nodes:
        with_totals(nodes)
        leader = await leader_of(nodes)
        calls = leader.execute_many([Add(1), Add(10)], to="total"), leader.execute(Add(100), to="total")
        assert list(await within(asyncio.gather(*calls))) == [[1, 11], 111]


async def test_many_commands_do_not_block_the_event_loop() -> None:
    """[ACTOR-4]: a leader that begins thousands of commands in one loop iteration may lose its leadership."""
    iteration, begun = 0, Counter[int]()

    async def tick() -> None:
        nonlocal iteration
        while True:
            iteration += 1
            await asyncio.sleep(0)

    def commands() -> Iterator[Add]:
        for _ in range(2000):
            begun[iteration] += 1
            yield Add(1)

    async with cluster(1) as (alone,):
        (total,) = with_totals([alone])
        ticking = asyncio.create_task(tick())
        results = await within(alone.execute_many(commands(), to="total", timeout=BOUND))
        ticking.cancel()
        assert (results, total.total) == (list(range(1, 2001)), 2000)
        assert max(begun.values()) <= 2 * log_client.START_BATCH_SIZE
        for wrong in -1, float("nan"):
            with pytest.raises(ValueError, match="timeout must be"):
                await alone.execute_many([], timeout=wrong)


async def test_an_error_says_whether_the_command_has_an_effect(caplog: pytest.LogCaptureFixture) -> None:
    """Architecture §7: outcomes are honest."""
    async with cluster(1) as (alone,):
        (total,) = with_totals([alone])
        with pytest.raises(ApplyError, match=r"the state machine failed: ValueError\('bad'\)"):
            await alone.execute("bad", to="total")
        assert "state machine 'total' raised ValueError('bad') on entry" in caplog.text
        with pytest.raises(
            ResultLostError, match="has taken effect, but the result, of type object, cannot be sent"
        ):
            await alone.execute("object", to="total")
        assert len(total.seen) == 2
        with pytest.raises(NotExecutedError, match=r"^the leader, n1, has no state machine 'other'"):
            await alone.execute(Add(1), to="other", timeout=0.1)
        with pytest.raises(NotExecutedError, match="has no apply callback; see to="):
            await alone.execute(Add(1), timeout=0.1)
        with pytest.raises(ValueError, match=r"names with \$ belong to Casty"):
            await alone.execute(Add(1), to="$sessions")
        with pytest.raises(SerializationError):
            await alone.execute(object(), to="total")
        with pytest.raises(MessageTooLargeError):
            await alone.execute(bytes(1 << 24), to="total")
        with pytest.raises(RuntimeError, match=r"append_command\(\) needs set_apply_callback\(\)"):
            await alone.append_command("x")
        assert len(total.seen) == 2
        assert await alone.execute(Add(5), to="total") == 5
    with pytest.raises(SystemStoppedError):
        await alone.execute(Add(1), to="total")


async def test_a_command_of_a_wrong_type_is_refused_on_each_node() -> None:
    """It would stay in the log, and mean nothing to the state machine. The leader checks it for nodes without
    one."""
    async with cluster(1) as (alone,), client(alone, node_id="c") as outsider:
        (total,) = with_totals([alone])
        await meshed(alone, outsider)
        for system in (alone, outsider):
            with pytest.raises(SerializationError, match="'total' takes commands of type Add or str, not int"):
                await within(system.execute(5, to="total"))
        assert total.seen == []


async def test_a_result_or_command_that_is_too_long_has_the_same_error_on_each_node() -> None:
    """SESSION-3: the command with the long result has taken effect, and all members know the same response."""
    async with cluster(1) as (alone,), client(alone, node_id="c") as outside:
        (total,) = with_totals([alone])
        await meshed(alone, outside)
        for each in (alone, outside):
            with pytest.raises(ResultLostError, match=r"has taken effect, but the result has 16,777,\d+ bytes"):
                await each.execute("long", to="total", timeout=BOUND)
            with pytest.raises(MessageTooLargeError, match=r"the command has 16,777,\d+ bytes; the limit is"):
                await each.execute(bytes(FRAME_BYTES_MAX), to="total", timeout=BOUND)
        assert len(total.seen) == 2


async def test_a_timeout_gives_the_reason_of_this_command_only() -> None:
    """Architecture §7: it does not repeat why the session could not be opened before."""
    async with cluster(1) as (alone,):
        with_totals([alone])
        await alone.execute(Add(1), to="total", timeout=BOUND)
        with pytest.raises(CommitUncertainError, match=r"within 0 s: there is no answer yet"):
            await alone.execute(Add(1), to="total", timeout=0)


async def test_a_node_that_ends_does_not_know_the_outcome_of_its_command() -> None:
    """Architecture §7: the leader has it already, so it takes effect."""
    applying, go_on = asyncio.Event(), asyncio.Event()

    async def apply(command: str) -> None:
        applying.set()
        await go_on.wait()

    async with cluster() as nodes:
        leader = await leader_of(nodes)
        caller = others(nodes, leader)[0]
        leader.set_apply_callback(apply)
        call = asyncio.create_task(caller.execute("x", timeout=BOUND))
        await within(applying.wait())
        await caller.shutdown()
        with pytest.raises(CommitUncertainError, match="this node has shut down"):
            await call
        go_on.set()


async def test_without_a_majority_the_outcome_is_uncertain_until_a_later_command() -> None:
    """SESSION-2: the command was given up, so it has no effect once a later one has."""
    async with cluster() as nodes:
        totals = with_totals(nodes)
        leader = await leader_of(nodes)
        assert await within(leader.execute(Add(1), to="total")) == 1
        rest = others(nodes, leader)
        for each in rest:
            await each.shutdown()
        with pytest.raises(CommitUncertainError, match="may have taken effect"):
            await leader.execute(Add(1), to="total", timeout=0.05)
        with pytest.raises((NotExecutedError, CommitUncertainError)):
            await leader.execute(Add(1), to="total", timeout=2.0)
        assert totals[nodes.index(leader)].total == 1


async def test_a_session_that_has_ended_is_replaced() -> None:
    """SESSION-4: the command had certainly no effect, so the caller notices nothing."""
    async with cluster(1) as (alone,):
        (total,) = with_totals([alone])
        assert await alone.execute(Add(1), to="total") == 1
        alone._parts.raft_host.applier.machines.sessions._sessions.clear()
        assert await alone.execute(Add(1), to="total") == 2
        assert [command for command, _ in total.seen] == [Add(1)] * 2


async def test_results_are_copies() -> None:
    """A caller that changes its result must not change the state of one member."""
    async with cluster(1) as (alone,):
        (total,) = with_totals([alone])
        result = await alone.execute("list", to="total")
        result.clear()
        assert len(total.seen) == 1


async def test_positions_rise_and_are_the_same_after_a_restart(tmp_path: Path) -> None:
    """REQUEST-3: callbacks get index, term and time."""
    seen: list[list[tuple[Any, LogPosition]]] = []
    for boot in (1, 2):
        async with cluster(1, each=durable(tmp_path)) as (alone,):
            mine: list[tuple[Any, LogPosition]] = []
            seen.append(mine)
            alone.set_apply_callback(lambda command, at, mine=mine: mine.append((command, at)))
            await alone.wait_ready(BOUND)
            if boot == 1:
                assert await alone.append_command("a")
                await alone.execute("b")
    assert seen[0] == seen[1]
    (_, one), (_, two) = seen[0]
    assert one.index < two.index
    assert 1.7e9 < one.time <= two.time


async def test_snapshots_hold_the_sessions(tmp_path: Path) -> None:
    """SESSION-6: a member that has restored one knows the clients."""
    for boot in (1, 2):
        async with cluster(1, each=durable(tmp_path)) as (alone,):
            (total,) = with_totals([alone])
            await alone.wait_ready(BOUND)
            if boot == 1:
                await alone.execute(Add(3), to="total")
                assert await alone.create_snapshot()
            assert (total.total, len(alone._parts.raft_host.applier.machines.sessions)) == (3, 1)


async def test_two_machines_need_two_names() -> None:
    """An entry must not depend on the order of the calls."""
    system = node(size=1)
    with_totals([system])
    with pytest.raises(ValueError, match="already a state machine 'total'"):
        with_totals([system])
    for wrong in ("", "$log", "a\n"):
        with pytest.raises(ValueError, match="name"):
            system.replicate(wrong, Total())
    with pytest.raises(TypeError, match="must be a StateMachine, not 1"):
        system.replicate("x", 1)  # type: ignore[arg-type]
    await system.shutdown()


async def test_the_log_waits_on_a_member_that_lacks_a_state_machine() -> None:
    """REQUEST-4: `wait_ready` says what is missing."""
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        late = others(nodes, leader)[0]
        with_totals([each for each in nodes if each is not late])
        assert await within(leader.execute(Add(1), to="total")) == 1
        late.set_apply_callback(lambda command: None)
        await until(lambda: late.commit_index == leader.commit_index)
        said = ""
        async with asyncio.timeout(BOUND):
            while "the next entry needs replicate('total', ...)" not in said:  # a slow leader is named before
                with pytest.raises(TimeoutError) as refused:
                    await late.wait_ready(0.2)
                said = str(refused.value)
        (total,) = with_totals([late])
        await late.wait_ready(BOUND)
        assert total.total == 1


async def test_a_read_after_a_barrier_misses_nothing() -> None:
    """READ-1: on every member, for writes of any node."""
    async with cluster() as nodes:
        totals = with_totals(nodes)
        for count in range(1, 20):
            await nodes[count % 3].execute(Add(1), to="total")
            reader = (count + 1) % 3
            await within(nodes[reader].read_barrier())
            assert totals[reader].total == count


async def test_reads_without_a_leader_fail_in_time() -> None:
    """READ-1: nothing was read."""
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        for each in others(nodes, leader):
            await each.shutdown()
        with pytest.raises(NotExecutedError, match=r"no leader has answered a read within 0\.1 s"):
            await leader.read_barrier(timeout=0.1)


async def test_wait_applied_brings_a_member_to_the_point_of_another() -> None:
    """For example, a client passes `last_applied` from one member to the next."""
    async with cluster() as nodes:
        totals = with_totals(nodes)
        await nodes[0].execute(Add(1), to="total")
        await within(nodes[1].wait_applied(nodes[0].last_applied))
        assert totals[1].total == 1
        with pytest.raises(TimeoutError, match=r"after 0\.01 s the log is applied up to \d+, not 1000000"):
            await nodes[1].wait_applied(1_000_000, timeout=0.01)
        async with client(nodes[0]) as outside:
            with pytest.raises(RuntimeError, match="member=True"):
                await outside.wait_applied(1)


async def test_callbacks_cannot_wait_for_themselves() -> None:
    """ACTOR-36."""
    async with cluster(1) as (alone,):
        told: list[BaseException] = []

        async def apply(command: object) -> None:
            for call in (alone.execute("y"), alone.read_barrier(), alone.wait_applied(99)):
                try:
                    await call
                except ReentrancyError as error:
                    told.append(error)

        alone.set_apply_callback(apply)
        await within(alone.execute("x"))
        assert [str(error).split("awaits ")[1].split(",")[0] for error in told] == [
            "execute()", "read_barrier()", "wait_applied()",
        ]  # fmt: skip


async def test_a_call_that_is_cancelled_leaves_nothing_behind() -> None:
    """The command may still take effect until the next one."""
    async with cluster(1) as (alone,):
        with_totals([alone])
        await alone.execute(Add(1), to="total")
        call = asyncio.create_task(alone.execute(Add(1), to="total"))
        await asyncio.sleep(0)
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        session = alone._parts.log_client.session._session
        assert session is not None
        assert not session._open
        assert await alone.execute(Add(1), to="total") in (2, 3)


async def test_a_command_that_was_given_up_does_not_delay_the_others() -> None:
    """SESSION-2: the next one no longer names it."""
    async with cluster(1) as (alone,):
        (total,) = with_totals([alone])
        await alone.execute(Add(1), to="total")
        session = alone._parts.log_client.session._session
        assert session is not None
        slow = session.begin(b"", "total", alone._parts.node.loop.time())  # never sent
        assert slow is not None
        later = [asyncio.create_task(alone.execute(Add(1), to="total")) for _ in range(3)]
        await asyncio.sleep(0)
        session.end(slow, is_executed=False)
        assert await within(asyncio.gather(*later)) == [2, 3, 4]
        assert total.total == 4


@pytest.mark.parametrize(
    "wrong", [{"serial": True}, {"serial": 1 << 63}, {"first_open": 1 << 70}, {"after": -1}]
)
async def test_a_malformed_request_is_refused_before_the_log(wrong: dict[str, object]) -> None:
    """SESSION-7, REQUEST-2: no member could read the entry, so Raft would end on all of them."""
    async with cluster(1) as (alone,), client(alone, node_id="c") as outside:
        with_totals([alone])
        await meshed(alone, outside)
        assert await outside.execute(Add(1), to="total", timeout=BOUND) == 1
        fields = {"machine": "total", "session": 2, "serial": 2, "first_open": 1, "after": 0, "command": b"1"}
        log = outside._parts.remote.ref(NodeId(str(alone._parts.node.known_as)), "$log")
        answer = await within(log.ask({"op": "execute", **fields, **wrong}))
        assert answer["code"] == "invalid"
        assert await alone.execute(Add(1), to="total", timeout=BOUND) == 2


async def one_in_each_iteration(system: DistributedActorSystem) -> list[int]:
    """Begins a command in each loop iteration until the first has its result. Returns all results."""
    calls: list[asyncio.Future[int]] = []
    while not calls or not calls[0].done():
        calls.append(asyncio.ensure_future(system.execute(Add(1), to="total", timeout=BOUND)))
        await asyncio.sleep(0)
    return await within(asyncio.gather(*calls))


async def test_commands_keep_their_order_when_a_session_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    """SESSION-2: no command overtakes those that waited for the session, also if the last one has ended."""
    async with cluster(1) as (alone,):
        with_totals([alone])
        first = await one_in_each_iteration(alone)
        assert first == sorted(first)
        alone._parts.raft_host.applier.machines.sessions._sessions.clear()
        monkeypatch.setattr("casty.replicated.session_client.IDLE_SECONDS", 0.0)
        later = await one_in_each_iteration(alone)
        assert later == sorted(later)


async def test_a_node_sends_no_more_than_its_session_can_store() -> None:
    """SESSION-5: after a change of the leader it must get the responses that it has missed."""
    most = 0

    class Watched(Total):
        def apply(self, command: Add | str, at: LogPosition) -> Any:
            nonlocal most
            most = max(most, len(alone._parts.raft_host.applier.proposed))
            return super().apply(command, at)

    async with cluster(1) as (alone,):
        alone.replicate("total", Watched())
        count = 2 * Limits().responses
        results = await within(alone.execute_many([Add(1)] * count, to="total", timeout=BOUND))
        assert results == list(range(1, count + 1))
        assert 1 < most < Limits().responses

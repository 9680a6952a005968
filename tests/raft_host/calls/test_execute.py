"""`execute` applies a command once, and returns its result or raises its rejection."""

import asyncio
import threading
from collections import Counter
from dataclasses import dataclass, field

import pytest

from casty import (
    Actor,
    ApplicationError,
    ApplyError,
    CommitUncertainError,
    IdempotencyKeyReusedError,
    MessageTooLargeError,
    NotExecutedError,
    OverloadedError,
    Request,
    ResultLostError,
    SerializationError,
    StorageError,
)
from casty.raft_host.apply import sessions
from casty.raft_host.calls.command_protocol import COMMANDS_MAX
from casty.types import LogPosition, Stamp
from tests.raft_host.desks import (
    Desks,
    DrawNumber,
    LenientDesk,
    NumberDesk,
    SlowDesk,
    TurnedAwayError,
    draw,
    outcome,
    until,
)

pytestmark = pytest.mark.extended


async def test_the_caller_gets_the_result_or_the_rejection(cluster):
    """[EXECUTE-3] On a member, the local state includes the command when the call returns."""
    desks = await Desks.start(cluster)

    async def draw_and_read(system):
        return await draw(system, "bun"), list(desks["n2"].names)

    assert await desks.execute("n1", "ale") == 1
    assert await cluster.run_on("n2", draw_and_read) == (2, ["ale", "bun"])
    assert await desks.execute("n2", "bad") == (TurnedAwayError, "bad", 2)


async def test_an_actor_executes_through_its_context(cluster):
    class Receptionist(Actor[str]):
        async def receive(self, msg, ctx):
            ctx.reply(await ctx.system.execute(DrawNumber(msg)))

    async def ask(system):
        receptionist = await system.spawn(Receptionist)
        return await receptionist.ask("ale"), await outcome(receptionist.ask("bad"))

    await Desks.start(cluster)
    assert await cluster.run_on("n2", ask) == (1, (TurnedAwayError, "bad", 1))


async def test_calls_survive_a_crash_of_the_leader_once_and_in_order(cluster):
    """[EXECUTE-2] The leader dies after it has applied commands, but before it has answered."""
    desks = await Desks.start(cluster)
    await desks.execute("n2", "first")
    names = [f"guest {number}" for number in range(20)]
    calls = asyncio.gather(*(desks.execute("n2", name, timeout=30) for name in names))
    await until(lambda: len(desks["n1"].names) > 1)
    await cluster.kill("n1")
    assert await calls == list(range(2, 22))
    assert desks["n2"].names == ["first", *names]


async def test_more_calls_than_fit_in_a_request_keep_their_order(cluster):
    """[EXECUTE-2]"""
    await Desks.start(cluster)
    numbers = list(range(1, COMMANDS_MAX + 10))
    got = await cluster.run_on("n2", lambda system: asyncio.gather(*(draw(system, "a") for _ in numbers)))
    assert got == numbers


async def test_a_canceled_command_does_not_overtake_a_later_one(cluster):
    """[EXECUTE-2] Its request waits at a frozen leader, which wakes after the later command has run."""
    desks = await Desks.start(cluster)
    await desks.execute("n2", "first")
    cluster.pause("n1")
    call = asyncio.create_task(desks.execute("n2", "canceled"))
    await asyncio.sleep(0.01)
    call.cancel()
    assert await desks.execute("n2", "later", timeout=30) == 2
    cluster.resume("n1")
    await asyncio.sleep(5)
    assert desks.names == [["first", "later"]] * 3


async def test_a_timeout_says_whether_the_command_may_run(cluster):
    desks = await Desks.start(cluster)
    await desks.execute("n1", "first")
    await cluster.kill("n2")
    await cluster.kill("n3")
    assert await desks.execute("n1", "sent") == (CommitUncertainError, "maybe")
    assert await desks.execute("n1", "unsent") == (NotExecutedError, "no")
    await cluster.restart("n2")
    assert await desks.execute("n1", "last") == 3
    assert desks["n1"].names == ["first", "sent", "last"]


async def test_a_result_is_a_copy_from_before_the_next_command(cluster):
    """[EXECUTE-3]"""

    class Listing(NumberDesk):
        def apply(self, command: DrawNumber):
            super().apply(command)
            return self.names

    desks = await Desks.start(cluster, Listing)
    results = await asyncio.gather(*(desks.execute("n1", name) for name in "abc"))
    assert results == [["a"], ["a", "b"], ["a", "b", "c"]]
    results[2].clear()
    assert desks["n1"].names == ["a", "b", "c"]


class BulkyDesk(NumberDesk):
    def apply(self, command: DrawNumber):
        super().apply(command)
        return bytes(int(command.name)) if command.name.isdigit() else threading.Lock()


async def test_a_result_that_cannot_be_sent_is_reported_as_lost(cluster):
    """[EXECUTE-3] The command has taken effect, and no member halts."""
    desks = await Desks.start(cluster, BulkyDesk, options={"max_frame_size": 256 << 10})
    assert [await desks.execute("n2", name) for name in ("lock", "300000")] == [(ResultLostError, "yes")] * 2
    assert (desks["n2"].names, await desks.unready()) == (["lock", "300000"], [])


async def test_results_that_exceed_a_frame_together_all_arrive(cluster):
    """[EXECUTE-6]"""
    desks = await Desks.start(cluster, BulkyDesk, options={"max_frame_size": 256 << 10})
    sizes = list(range(30_000, 30_040))
    results = await asyncio.gather(*(desks.execute("n2", str(size)) for size in sizes))
    assert results == [bytes(size) for size in sizes]
    assert len(desks["n2"].names) == len(sizes)


async def test_append_command_ignores_the_result_and_wraps_a_rejection(cluster):
    desks = await Desks.start(cluster, BulkyDesk)
    assert [await desks.append(name, "a", forward=False) for name in ("n1", "n2")] == [True, False]
    assert [await desks.append("n2", name) for name in ("a", "bad")] == [True, (ApplyError, "yes")]
    assert desks["n2"].names == ["a", "a"]


async def test_a_command_that_cannot_be_appended_has_no_effect(cluster):
    desks = await Desks.start(cluster, options={"max_frame_size": 1 << 16}, clients=True)
    assert await desks.execute("n2", "x" * 65_000) == (MessageTooLargeError, "no")
    assert await outcome(draw(desks.node, "x" * 65_000)) == (MessageTooLargeError, "no")
    for command in (threading.Lock(), "not a DrawNumber"):
        assert await outcome(desks.node.execute(command)) == (SerializationError, "no")
    for key in ("", "k" * 256):
        with pytest.raises(ValueError, match="idempotency_key"):
            await draw(desks.node, "ale", idempotency_key=key)
    assert await desks.execute("n2", "x" * 64_400, idempotency_key="k" * 255) == 1


async def test_a_member_without_a_callback_cannot_execute(cluster):
    await cluster.start(1)
    with pytest.raises(RuntimeError, match="needs set_apply_callback"):
        await cluster.run_on("n1", lambda system: draw(system, "ale"))


async def test_a_replay_that_the_callback_skips_gives_no_false_result(cluster):
    """[EXECUTE-3] A callback with an outside store returns None in a replay, which is not its result."""
    stores = {}

    def setup(system):
        store = stores.setdefault(system.node_id, {"index": 0, "desk": NumberDesk()})

        def apply(command: DrawNumber, at: LogPosition):
            if at.index <= store["index"]:
                return None
            store["index"] = at.index
            return store["desk"].apply(command)

        system.set_apply_callback(apply)

    desks = Desks(cluster)
    await cluster.start(3, setup)
    for name in ("bad", "ale"):
        await desks.execute("n1", name, idempotency_key=name)
    await asyncio.sleep(3)
    for name in stores:
        await cluster.kill(name)
    await asyncio.gather(*map(cluster.restart, stores))
    assert (await desks.execute("n1", "bad", idempotency_key="bad"))[0] is ApplicationError
    assert await desks.execute("n1", "ale", idempotency_key="ale") == (ResultLostError, "yes")
    assert stores["n1"]["desk"].names == ["ale"]


@dataclass(frozen=True)
class PeekNumber(Request[int | None]):
    pass


async def test_a_result_of_none_survives_a_replay(cluster):
    """[EXECUTE-3] A callback that takes a `Stamp` cannot skip a replay, so its None is a result."""

    class Empty(NumberDesk):
        def apply(self, command: PeekNumber, at: Stamp):
            return None

    desks = await Desks.start(cluster, Empty, clients=True)
    assert await desks.node.execute(PeekNumber(), idempotency_key="k") is None
    await desks.crash_all()
    assert await desks.node.execute(PeekNumber(), idempotency_key="k") is None


async def test_nobody_learns_an_outcome_that_the_majority_overrules(cluster):
    """[EXECUTE-6] Only the leader has a callback that accepts the command."""
    desks = await Desks.start(cluster, clients=True)
    await cluster.restart("n3", desks.setup(LenientDesk, clients=True))
    await desks.lead("n3")

    async def watch():
        commands = desks.node.commands(after=0)
        return [(await anext(commands))[0].name for _ in range(2)]

    watcher = asyncio.create_task(watch())
    results = [await outcome(draw(desks.node, name, timeout=30)) for name in ("ale", "bad", "bun")]
    assert results == [1, (TurnedAwayError, "bad", 1), 2]
    assert await watcher == ["ale", "bun"]
    assert await desks.unready() == ["n3"]
    assert await desks.execute("n3", "cod") == (StorageError, "no")


async def test_a_call_that_waits_for_the_followers_appends_no_copies(cluster):
    """[EXECUTE-6] The caller asks again every two seconds, and no snapshot could remove the copies."""
    desks = await Desks.start(cluster, SlowDesk)
    await desks.execute("n1", "ale")
    await asyncio.sleep(1)
    before = cluster.systems["n1"].last_applied
    desks["n2"].seconds = desks["n3"].seconds = 20
    assert await desks.execute("n1", "bun", timeout=None) == 2
    assert cluster.systems["n1"].last_applied == before + 1


async def test_lasting_overload_is_refused_instead_of_making_every_call_uncertain(cluster):
    """Callers offer three times what one request at a time can carry, for five timeouts."""
    desks = await Desks.start(cluster, options={"max_frame_size": 1 << 16, "snapshot_every": None})
    name = "x" * 20_000

    async def offer(system):
        time = asyncio.get_running_loop().time
        await draw(system, name)
        began = time()
        for _ in range(20):
            await draw(system, name)
        round_trip = (time() - began) / 20
        calls = []
        for _ in range(600):
            calls.append(asyncio.create_task(outcome(draw(system, name, timeout=40 * round_trip))))
            await asyncio.sleep(round_trip / 3)
        return ["ok" if isinstance(end, int) else end for end in await asyncio.gather(*calls)]

    ends = await cluster.run_on("n2", offer)
    late = Counter(ends[300:])
    assert late["ok"] >= 60
    assert late["ok"] + late[OverloadedError, "no"] >= 290
    assert len(desks["n1"].names) <= 21 + len(ends) - ends.count((OverloadedError, "no"))


@pytest.mark.parametrize("node", ["n1", "n2"])
async def test_one_request_may_have_more_results_than_the_sessions_keep(cluster, monkeypatch, node):
    monkeypatch.setattr(sessions, "RESULT_BYTES_MAX", 1 << 20)
    system = await cluster.start(3, lambda system: system.set_apply_callback(lambda size: bytes(size)))
    await system.transfer_leadership("n1")

    async def execute_all(system):
        results = await asyncio.gather(*(system.execute(1 << 20, timeout=60) for _ in range(20)))
        return [len(result) for result in results]

    assert await cluster.run_on(node, execute_all) == [1 << 20] * 20


async def test_large_results_do_not_overfill_the_keys(cluster, monkeypatch):
    """[EXECUTE-4] The leader admits all these keys before it knows their results."""
    monkeypatch.setattr(sessions, "KEY_BYTES_MAX", 15_000)
    await cluster.start(1, lambda system: system.set_apply_callback(lambda size: bytes(size)))

    async def execute_twice(system):
        first = await asyncio.gather(*(system.execute(10_000, idempotency_key=key) for key in "abc"))
        assert first == [bytes(10_000)] * 3
        assert await system.execute(10_000, idempotency_key="b") == bytes(10_000)
        with pytest.raises(ResultLostError, match="no room for its result"):
            await system.execute(10_000, idempotency_key="c")

    await cluster.run_on("n1", execute_twice)


@dataclass(frozen=True)
class PayByReference:
    reference: str
    details: dict[str, int] = field(compare=False)


async def test_a_key_compares_every_field_but_not_the_order_of_a_dict(cluster):
    """[EXECUTE-4]"""

    def apply(command: PayByReference):
        return command.details["cents"]

    async def pay(system):
        for details in ({"cents": 1, "fee": 0}, {"fee": 0, "cents": 1}):
            assert await system.execute(PayByReference("a", details), idempotency_key="k") == 1
        with pytest.raises(IdempotencyKeyReusedError):
            await system.execute(PayByReference("a", {"cents": 999, "fee": 0}), idempotency_key="k")

    await cluster.start(1, lambda system: system.set_apply_callback(apply))
    await cluster.run_on("n1", pay)


async def test_a_rejection_that_cannot_be_sent_arrives_as_text_with_a_warning(cluster, caplog):
    def apply(command):
        raise TurnedAwayError(threading.Lock(), 1)

    await cluster.start(1, lambda system: system.set_apply_callback(apply))
    with pytest.raises(ApplicationError):
        await cluster.run_on("n1", lambda system: system.execute(1))
    assert [each.levelname for each in caplog.records if "TurnedAwayError" in each.getMessage()] == ["WARNING"]

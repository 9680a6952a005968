"""What happens after a failure: restart, resume, stop or escalate."""

import asyncio
import gc
from random import Random
from typing import Any, ClassVar

import pytest

from casty import (
    Actor,
    ActorFailedError,
    ActorRef,
    ActorStartError,
    ActorStoppedError,
    ActorSystem,
    Context,
    Escalate,
    Restart,
    Resume,
    Stop,
)
from casty.dead_letters import DeadLetter
from casty.types import Supervision
from tests.support import logged, seeds
from tests.support.actors import Noted, spawn_child

AT_ONCE = Restart(times=3, delay=0.0)


class Server(Actor[str]):
    """An actor that counts its messages, fails on request, and logs its messages and lifecycle events."""

    def __init__(self, log: list[str], starts: list[bool] | None = None) -> None:
        self.log = log
        self.starts = starts if starts is not None else []
        """Whether each of the next calls of `on_start` succeeds. Calls beyond the list succeed."""
        self.count = 0

    async def on_start(self) -> None:
        self.log.append("start")
        if self.starts and not self.starts.pop(0):
            raise OSError("cannot start")

    async def on_stop(self) -> None:
        self.log.append("stop")

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        self.log.append(msg)
        self.count += 1
        match msg:
            case "fail":
                raise ValueError(msg)
            case "later":
                return  # no reply
            case "timer":
                ctx.send_after(0.001, "from the timer")
            case "child":
                await ctx.spawn(Server, name="child", log=self.log)
            case _:
                pass
        ctx.reply(self.count)


async def make_fail(ref: ActorRef[str]) -> None:
    with pytest.raises(ActorFailedError, match="ValueError: fail"):
        await ref.ask("fail")


async def test_a_restarted_actor_is_new_and_keeps_its_ref_and_its_messages() -> None:
    """[ACTOR-46] The message that caused the failure is not retried."""
    log: list[str] = []
    async with ActorSystem() as system:
        server = await system.spawn(Server, name="server", supervision=AT_ONCE, log=log)
        assert await server.ask("a") == 1
        failing = asyncio.create_task(make_fail(server))
        await asyncio.sleep(0)
        assert await server.ask("b") == 1
        await failing
        assert await system.lookup("server") == server
    assert log == ["start", "a", "fail", "stop", "start", "b", "stop"]


@pytest.mark.parametrize("where", ["spawn", "class", "system"])
async def test_the_strategy_is_that_of_the_spawn_the_class_or_the_system(where: str) -> None:
    """[ACTOR-46] The argument of `spawn` takes precedence, then the class attribute, then the system's
    default.
    """

    class Mine(Server):
        supervision: ClassVar[Supervision | None] = AT_ONCE if where == "class" else None

    async with ActorSystem(supervision=AT_ONCE if where == "system" else Stop()) as system:
        server = await system.spawn(Mine, log=[], supervision=AT_ONCE if where == "spawn" else None)
        await make_fail(server)
        assert await server.ask("a") == 1


async def test_too_many_failures_stop_the_actor(system: ActorSystem) -> None:
    """[ACTOR-46] An actor is restarted at most `times` times in any `within` seconds."""
    log: list[str] = []
    server = await system.spawn(Server, log=log, supervision=Restart(times=2, delay=0.0))
    for _ in range(3):
        await make_fail(server)
    with pytest.raises(ActorStoppedError):
        await server.ask("a")
    assert log.count("start") == log.count("stop") == 3
    forgiving = await system.spawn(Server, log=[], supervision=Restart(times=1, within=10.0, delay=0.0))
    for _ in range(9):
        await make_fail(forgiving)
        await asyncio.sleep(11)
    assert await forgiving.ask("a") == 1


@pytest.mark.extended
@pytest.mark.parametrize("pause", [0.0, 60.0])
@pytest.mark.usefixtures("failing_actors")
async def test_actor_stops_normally_after_restarts(pause: float, caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-20] [ACTOR-46] The actor either exceeds its restart limit or is stopped during the backoff
    before a restart.
    """
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
    async with ActorSystem() as system:
        server = await system.spawn(Server, log=[], supervision=Restart(times=2 if pause else 1, delay=pause))
        for _ in range(2):
            await server.send("fail")
        await asyncio.sleep(1)
        await system.stop(server)
    gc.collect()
    assert failures == []
    (end,) = [line for line in logged(caplog) if " stopped: " in line]
    assert (
        end == "actor @1 stopped: ValueError('fail') in receive of str; messages discarded: 0, asks refused: 0"
    )


async def test_a_start_that_fails_is_tried_again(system: ActorSystem) -> None:
    """[ACTOR-46] A failed start counts toward the restart limit, and `on_stop` is not called for it."""
    log: list[str] = []
    starts = [True, False, False, True]
    server = await system.spawn(Server, log=log, starts=starts, supervision=Restart(times=3, delay=0.001))
    await make_fail(server)
    assert await server.ask("a") == 1
    assert log == ["start", "fail", "stop", "start", "start", "start", "a"]
    with pytest.raises(ActorStartError):
        await system.spawn(Server, log=[], starts=[False], supervision=AT_ONCE)


async def test_restart_discards_the_children_timers_and_asks_of_the_old_instance(system: ActorSystem) -> None:
    """[ACTOR-46] A restart stops the actor's children, cancels its timers and fails its unanswered asks."""
    log: list[str] = []
    server = await system.spawn(Server, log=log, supervision=AT_ONCE)
    await server.ask("child")
    await server.ask("timer")
    later = asyncio.create_task(server.ask("later"))
    await asyncio.sleep(0)
    await make_fail(server)
    with pytest.raises(ActorStoppedError, match="was restarted before it replied to str"):
        await later
    assert await server.ask("child") == 1  # the name is free again
    await asyncio.sleep(0.01)
    assert "from the timer" not in log
    assert log[-5:] == ["stop", "stop", "start", "child", "start"]


async def test_resume_keeps_the_object(system: ActorSystem) -> None:
    """[ACTOR-46]."""
    server = await system.spawn(Server, log=[], supervision=Resume())
    await make_fail(server)
    assert await server.ask("a") == 2


class Parent(Actor[str]):
    """An actor that spawns two `Server` children with the given supervision strategy."""

    def __init__(self, log: list[str], strategy: Supervision) -> None:
        self.log = log
        self.strategy = strategy

    async def on_start(self) -> None:
        self.log.append("parent")
        self.children = [
            await self.context.spawn(Server, name=name, log=self.log, supervision=self.strategy)
            for name in ("one", "two")
        ]

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        ctx.reply(self.children)


async def test_siblings_are_restarted_together(system: ActorSystem) -> None:
    """[ACTOR-46] Each sibling finishes its current message before it restarts."""
    log: list[str] = []
    parent = await system.spawn(Parent, log=log, strategy=Restart(siblings=True, delay=0.0))
    one, two = await parent.ask("children")
    assert [await one.ask("a"), await two.ask("a")] == [1, 1]
    await make_fail(one)
    assert [await one.ask("b"), await two.ask("b")] == [1, 1]
    assert log.count("start") == 4


@pytest.mark.usefixtures("failing_actors")
async def test_escalated_failure_fails_the_parent(system: ActorSystem) -> None:
    """[ACTOR-46] The parent's own strategy applies, and restarting the parent creates new children."""
    log: list[str] = []
    parent = await system.spawn(Parent, log=log, strategy=Escalate(), supervision=AT_ONCE)
    one, _ = await parent.ask("children")
    await make_fail(one)
    new, _ = await parent.ask("children")
    assert await new.ask("a") == 1
    assert log.count("parent") == 2
    root = await system.spawn(Server, log=[], supervision=Escalate())
    await make_fail(root)
    with pytest.raises(ActorStoppedError):
        await root.ask("a")


async def test_an_actor_can_be_stopped_during_the_pause() -> None:
    """[ACTOR-22] Stopping cuts the backoff short, and a new instance handles the queued messages."""
    dead: list[DeadLetter] = []
    log: list[str] = []
    async with ActorSystem(on_dead_letter=dead.append) as system:
        server = await system.spawn(Server, log=log, supervision=Restart(delay=1000.0, max_delay=1000.0))
        await make_fail(server)
        await make_fail(server)
        await server.send("queued")
        await system.stop(server, timeout=None)
        assert dead == []
        assert log[-3:] == ["start", "queued", "stop"]


async def test_a_cancelled_actor_is_not_restarted(system: ActorSystem) -> None:
    """[ACTOR-29]."""

    class Cancelled(Server):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            task = asyncio.current_task()
            assert task is not None
            task.cancel()
            await asyncio.sleep(1)

    log: list[str] = []
    server = await system.spawn(Cancelled, log=log, supervision=AT_ONCE)
    with pytest.raises(ActorStoppedError):
        await server.ask("a")
    assert log == ["start", "stop"]


async def test_the_failure_of_another_actor_is_not_a_reason_to_stop(system: ActorSystem) -> None:
    """[ACTOR-20] An `ActorFailedError` from an ask stops the caller only if its `on_error` returns False."""

    class Asker(Actor[ActorRef[str]]):
        async def receive(self, msg: ActorRef[str], ctx: Context[ActorRef[str]]) -> None:
            ctx.reply(await msg.ask("fail"))

    class Strict(Asker):
        def on_error(self, exc: Exception) -> bool:
            return False

    for kind, is_kept in ((Asker, True), (Strict, False)):
        asker = await system.spawn(kind)
        for expected in (ActorFailedError, ActorFailedError if is_kept else ActorStoppedError):
            server = await system.spawn(Server, log=[], supervision=Resume())
            with pytest.raises(expected):
                await asker.ask(server)


@pytest.mark.parametrize("wrong", [Restart, "restart", 1])
async def test_invalid_supervision_strategy_or_restart_option_is_rejected(wrong: Any) -> None:
    """[ACTOR-37]."""
    with pytest.raises(TypeError, match=r"must be Restart\(\), Resume\(\), Stop\(\) or Escalate\(\)"):
        ActorSystem(supervision=wrong)
    async with ActorSystem() as system:
        with pytest.raises(TypeError, match="supervision must be"):
            await system.spawn(Server, log=[], supervision=wrong)
    for options in ({"times": 0}, {"times": 1.5}, {"within": -1.0}, {"delay": float("nan")}, {"siblings": 1}):
        with pytest.raises((TypeError, ValueError)):
            Restart(**options)


class Family(Noted):
    """An actor that spawns a child and a grandchild while it starts."""

    async def on_start(self) -> None:
        if len(self.label) < 2:
            await self.context.spawn(Family, self.notes, self.label + "+")


@seeds(20)
@pytest.mark.usefixtures("failing_actors")
async def test_a_stop_does_not_change_which_messages_are_handled(seed: int) -> None:
    """[ACTOR-22] [ACTOR-26] [ACTOR-46] The stop may come at any time, including during a restart or its
    backoff.
    """
    rng = Random(seed)
    failures: dict[Supervision, int] = {Resume(): 99, Restart(times=3): 3, Restart(times=9): 9, Stop(): 0}
    strategy, allowed = rng.choice(list(failures.items()))
    notes: list[str] = []
    expected: list[str] = []
    async with ActorSystem(supervision=strategy) as system:
        ref = await system.spawn(Family, notes)
        for number in range(12):
            if rng.random() < 0.4:
                allowed -= 1
                await ref.send(ValueError())
            else:
                expected += [f"handles {number}"] if allowed >= 0 else []
                await ref.send(number)
        if rng.random() < 0.5:
            await asyncio.sleep(rng.uniform(0, 0.3))
        if rng.random() < 0.5:
            await system.stop(ref)
    assert [note for note in notes if note.startswith("handles")] == expected
    assert notes.count("stops") == notes.count("+ stops") == notes.count("++ stops")


@pytest.mark.parametrize(("strategy", "starts"), [(Escalate(), 4), (Restart(siblings=True), 3)])
@pytest.mark.usefixtures("failing_actors")
async def test_a_failure_during_a_stop_reaches_parent_and_siblings(strategy: Supervision, starts: int) -> None:
    """[ACTOR-46]"""
    log: list[str] = []
    async with ActorSystem() as system:
        parent = await system.spawn(Parent, log=log, strategy=strategy, supervision=AT_ONCE)
        one, _ = await parent.ask("children")
        await one.send("fail")
        await system.stop(one)
        await asyncio.sleep(1)
        assert log.count("start") == starts


@pytest.mark.usefixtures("failing_actors")
async def test_a_restart_cancels_a_child_that_waits_for_its_parent(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-46] The parent's failure is logged before it starts waiting for the child."""
    async with ActorSystem() as system:
        parent = await system.spawn(Noted, [], name="parent", supervision=AT_ONCE)
        child = await parent.ask(spawn_child([]))
        await parent.send(ValueError())
        await child.send(lambda ctx: parent.ask("more work?", timeout=None))
        await asyncio.sleep(1)
        assert logged(caplog) == ["actor parent failed in receive of ValueError and will restart: ValueError()"]
        assert await parent.ask("ping") == "ping"
        assert logged(caplog)[1].endswith("its children did not stop within 5 s and will be cancelled: child")


@pytest.mark.parametrize("size", [None, 2])
@pytest.mark.usefixtures("failing_actors")
async def test_timers_of_the_old_instance_do_not_fire_after_a_restart(
    notes: list[str], size: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-28] [ACTOR-23] Queued ticks and timers set in `on_stop` are both dropped, and the failure of
    `on_stop` is logged.
    """

    class Ticking(Noted):
        async def on_stop(self) -> None:
            self.context.send_after(1, "tick")
            raise OSError

    async def fail_later(ctx: Context[Any]) -> None:
        ctx.send_every(1, "tick")
        ctx.send_after(1, "tick")
        await asyncio.sleep(5)
        raise ValueError

    async with ActorSystem(mailbox_size=size) as system:
        ref = await system.spawn(Ticking, notes, supervision=AT_ONCE)
        await ref.send(fail_later)
        await asyncio.sleep(3)
        await ref.send("queued")
        await asyncio.sleep(10)
        assert notes == ["starts", "starts", "handles queued"]
        assert logged(caplog)[-1] == "actor @1 failed in on_stop and will still restart: OSError()"

"""Exceptions of every kind in actor code. Asks must still finish, and the system must stop (guarantees.md)."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Context
from casty.errors import ActorFailedError, ActorStartError, ActorStoppedError
from casty.system import ActorSystem
from tests.support import run, settle, until_it_waits
from tests.support.actors import Gated, Noted, spawn_child
from tests.support.raising import EXCEPTIONS, WAYS, ClosedError, OutcomeError, Raising, do_raise


@pytest.fixture(params=EXCEPTIONS)
def error(request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture) -> BaseException:
    if request.param == "surrogate":
        caplog.set_level(logging.CRITICAL, "casty")  # pytest cannot serialize this traceback
    return EXCEPTIONS[request.param]()


@pytest.fixture(params=WAYS)
def way(request: pytest.FixtureRequest) -> str:
    return str(request.param)


class Hooked(Noted):
    """An actor that awaits `act()` in the named hook, and stops after a failure."""

    def __init__(self, hook: str, act: Callable[[], Awaitable[None]]) -> None:
        super().__init__([])
        self.hook = hook
        self.act = act

    async def _reach(self, hook: str) -> None:
        if hook == self.hook:
            await self.act()

    async def on_start(self) -> None:
        await self._reach("on_start")

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        await self._reach("receive")
        await super().receive(msg, ctx)

    async def on_error(self, exc: Exception) -> bool:
        await self._reach("on_error")
        return False

    async def on_child_stopped(self, child: ActorRef[Any], exc: Exception | None) -> None:
        await self._reach("on_child_stopped")

    async def on_stop(self) -> None:
        await self._reach("on_stop")


async def test_exception_that_cannot_be_formatted_is_an_ordinary_actor_failure(way: str) -> None:
    """[ACTOR-21]"""
    async with ActorSystem() as system:
        with pytest.raises(ActorStartError, match=r"on_start of actor @\d+ raised .*ClosedError"):
            await system.spawn(Hooked, "on_start", lambda: do_raise(ClosedError(), way))
        for hook in ("receive", "on_error", "on_stop"):
            ref = await system.spawn(Hooked, hook, lambda: do_raise(ClosedError(), way))
            asks = [asyncio.create_task(ref.ask(ValueError(), timeout=None)) for _ in range(2)]
            outcomes = await asyncio.gather(*asks, return_exceptions=True)
            assert list(map(type, outcomes)) == [ActorFailedError, ActorStoppedError]
            await settle()
    assert system.dead_letter_count == 0


async def assert_stopped(system: ActorSystem, ref: ActorRef[Any]) -> None:
    """Assert that the actor has stopped, refuses asks, and has released its name."""
    await settle()
    with pytest.raises(ActorStoppedError):
        await ref.ask("late", timeout=None)
    if ref.name is not None:
        await system.stop(await system.spawn(Noted, name=ref.name, notes=[]))


@pytest.mark.parametrize("verdict", [False, True])
async def test_any_exception_in_receive_fails_the_ask(error: BaseException, way: str, verdict: bool) -> None:
    """[ACTOR-8] [ACTOR-20] [ACTOR-21]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Raising, name="a", error=error, way=way, verdict=verdict)
        with pytest.raises(ActorFailedError) as failed:
            await ref.ask("raise", timeout=None)
        assert failed.value.actor == "a"
        assert failed.value.message_type == "str"
        assert type(failed.value.message) is str
        if verdict:
            assert await ref.ask("hello") == "hello"
        else:
            await assert_stopped(system, ref)


@pytest.mark.usefixtures("failing_actors")
async def test_any_exception_in_receive_fails_the_queued_asks(error: BaseException, way: str) -> None:
    """[ACTOR-9] Every ask queued behind the failing message gets `ActorStoppedError`."""
    async with ActorSystem() as system:
        ref = await system.spawn(Raising, name="a", error=error, way=way)
        await ref.send("raise")
        asked = [asyncio.create_task(ref.ask(text, timeout=None)) for text in ("one", "two")]
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [ActorStoppedError] * 2
        await assert_stopped(system, ref)


async def test_spawn_wraps_any_exception_of_on_start(error: BaseException, way: str) -> None:
    """[ACTOR-16] [ACTOR-21]"""

    class Starting(Raising):
        async def on_start(self) -> None:
            await self.context.spawn(Noted, name="child", notes=[])
            self.note("spawned")
            await do_raise(self.error, self.way)

    async with ActorSystem() as system:
        with pytest.raises(ActorStartError, match="on_start of actor a raised"):
            await system.spawn(Starting, name="a", error=error, way=way)
        for name in ("a", "child"):
            await system.spawn(Noted, name=name, notes=[])


async def test_spawn_wraps_any_exception_of_a_constructor(system: ActorSystem, error: BaseException) -> None:
    """[ACTOR-16]"""

    def construct() -> Actor[Any]:
        raise error

    with pytest.raises(ActorStartError, match="construct"):
        await system.spawn(construct, name="a")
    await system.spawn(Noted, name="a", notes=[])


@pytest.mark.parametrize("by_fault", [False, True])
async def test_the_actor_ends_after_any_exception_in_on_stop(
    system: ActorSystem, error: BaseException, way: str, by_fault: bool
) -> None:
    """[ACTOR-23] This holds both for an idle actor and for one that is stopping after a failure."""
    ref = await system.spawn(Hooked, "on_stop", lambda: do_raise(error, way), name="a")
    if by_fault:
        with pytest.raises(ActorFailedError):
            await ref.ask(ValueError(), timeout=None)
    else:
        await system.stop(ref, timeout=None)
    await assert_stopped(system, ref)


async def test_the_actor_ends_after_any_exception_in_on_error(error: BaseException, way: str) -> None:
    """[ACTOR-20]"""

    class Deciding(Raising):
        def on_error(self, exc: Exception) -> Any:
            if self.way == "at once":
                raise self.error
            return do_raise(self.error, self.way)

    async with ActorSystem() as system:
        ref = await system.spawn(Deciding, name="a", error=error, way=way)
        with pytest.raises(ActorFailedError, match="ValueError"):
            await ref.ask(ValueError(), timeout=None)
        await assert_stopped(system, ref)


@pytest.mark.usefixtures("failing_actors")
async def test_any_exception_in_on_child_stopped_is_a_failure(error: BaseException, way: str) -> None:
    """[ACTOR-25]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Hooked, "on_child_stopped", lambda: do_raise(error, way), name="a")
        child = await ref.ask(spawn_child([]))
        await system.stop(child)
        await assert_stopped(system, ref)


# ------------------------------------------------------------------------------------------- cancellations


class Cancelling(Noted):
    """An actor that cancels its own task on request."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        task = asyncio.current_task()
        assert task is not None
        match msg:
            case "cancel":
                task.cancel()
            case "cancel and wait":
                task.cancel()
                await asyncio.sleep(0)
            case "cancel and not":
                task.cancel()
                task.uncancel()
                ctx.reply("not cancelled")
            case _:
                await super().receive(msg, ctx)


@pytest.mark.parametrize("message", ["cancel", "cancel and wait"])
async def test_an_actor_that_cancels_its_own_task_stops(system: ActorSystem, message: str) -> None:
    """[ACTOR-29] The actor stops even if it never awaits afterwards, and its callers get an error."""
    ref = await system.spawn(Cancelling, name="a", notes=[])
    with pytest.raises(ActorStoppedError):
        await ref.ask(message, timeout=None)
    await assert_stopped(system, ref)


async def test_a_withdrawn_cancellation_does_not_stop_the_actor(system: ActorSystem) -> None:
    """[ACTOR-29]"""
    ref = await system.spawn(Cancelling, name="a", notes=[])
    assert await ref.ask("cancel and not", timeout=None) == "not cancelled"
    assert await ref.ask("hello") == "hello"


async def test_an_actor_that_cancels_its_own_start_does_not_start(system: ActorSystem) -> None:
    """[ACTOR-16] [ACTOR-29] Although `on_start` returns, `spawn` raises and leaves no actor behind."""

    class Starting(Noted):
        async def on_start(self) -> None:
            task = asyncio.current_task()
            assert task is not None
            task.cancel()

    with pytest.raises(ActorStartError, match="on_start of actor a raised CancelledError"):
        await system.spawn(Starting, name="a", notes=[])
    await system.spawn(Noted, name="a", notes=[])


@pytest.mark.usefixtures("failing_actors")
@pytest.mark.parametrize("hook", ["on_start", "on_stop", "on_error", "on_child_stopped", "receive"])
async def test_a_cancelled_hook_that_raises_another_exception_blocks_no_caller(hook: str) -> None:
    """[ACTOR-29] The hook catches an external cancellation and raises a different exception instead."""
    waiting = asyncio.Event()

    async def turn() -> None:
        waiting.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise OutcomeError from None

    async with ActorSystem(shutdown_timeout=0) as system:
        spawning = asyncio.create_task(system.spawn(Hooked, hook, turn, name="a"))
        asked: list[asyncio.Task[Any]] = []
        if hook == "on_start":
            await waiting.wait()
        else:
            ref = await spawning
            if hook == "on_child_stopped":
                await system.stop(await ref.ask(spawn_child([])))
            message = {"on_error": ValueError(), "on_stop": lambda ctx: ctx.stop()}
            asked.append(asyncio.create_task(ref.ask(message.get(hook, "queued"), timeout=None)))
            await waiting.wait()
        (task,) = [task for task in asyncio.all_tasks() if task.get_name() == "a"]
        task.cancel()
        outcomes = await asyncio.gather(spawning, *asked, return_exceptions=True)
        assert isinstance(outcomes[-1], (ActorStartError, ActorStoppedError, ActorFailedError, type(None)))


# -------------------------------------------------------------------- KeyboardInterrupt and SystemExit


def set_event() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


FATAL = [KeyboardInterrupt, SystemExit]


def run_until_fatal(
    fatal: type[BaseException], before: Callable[[ActorSystem], Coroutine[Any, Any, list[asyncio.Task[Any]]]]
) -> list[Any]:
    """Run `before` until `fatal` escapes from the event loop, then shut the system down.

    Returns:
        The result or exception of each task that `before` returned.
    """
    loop = asyncio.new_event_loop()
    system = ActorSystem()
    tasks: list[asyncio.Task[Any]] = []

    async def begin() -> None:
        async with asyncio.timeout(20):
            tasks.extend(await before(system))
            await asyncio.Event().wait()

    async def end() -> list[Any]:
        async with asyncio.timeout(20):
            await system.shutdown()
            return await asyncio.gather(*tasks, return_exceptions=True)

    beginning = loop.create_task(begin())
    try:
        with pytest.raises(fatal):
            loop.run_until_complete(beginning)
        outcomes = loop.run_until_complete(end())
        beginning.cancel()
        loop.run_until_complete(asyncio.wait([beginning]))
        return outcomes
    finally:
        loop.close()


@pytest.mark.parametrize("fatal", FATAL)
@pytest.mark.parametrize("in_which", ["receive", "on_error", "on_stop", "on_child_stopped"])
def test_a_fatal_exception_answers_the_askers_first(
    fatal: type[BaseException], in_which: str, way: str
) -> None:
    """[ACTOR-21] [ACTOR-9] The exception escapes from the loop, never from an `ask`, and the system can still
    be shut down.
    """

    async def before(system: ActorSystem) -> list[asyncio.Task[Any]]:
        await system.spawn(Noted, name="other", notes=[])
        ref = await system.spawn(Hooked, in_which, lambda: do_raise(fatal(), way), name="a")
        message: Any = {"receive": "fatal", "on_error": ValueError(), "on_stop": lambda ctx: ctx.stop()}
        if in_which == "on_child_stopped":
            child = await ref.ask(spawn_child([]))
            unanswered = await until_it_waits(ref.ask(set_event(), timeout=None))
            await child.send(ValueError())
            return [unanswered]
        asked = [message[in_which], "queued"]
        return [asyncio.create_task(ref.ask(each, timeout=None)) for each in asked]

    outcomes = run_until_fatal(fatal, before)
    assert all(isinstance(each, (ActorStoppedError, ActorFailedError, type(None))) for each in outcomes), (
        outcomes
    )


@pytest.mark.parametrize("fatal", FATAL)
def test_a_fatal_exception_in_on_start_fails_the_spawn(fatal: type[BaseException], way: str) -> None:
    """[ACTOR-21] [ACTOR-16]"""

    class Fatal(Noted):
        async def on_start(self) -> None:
            await self.context.spawn(Gated, name="child", notes=[], gate=set_event())
            await do_raise(fatal(), way)

    async def before(system: ActorSystem) -> list[asyncio.Task[Any]]:
        return [asyncio.create_task(system.spawn(Fatal, name="a", notes=[]))]

    (outcome,) = run_until_fatal(fatal, before)
    assert isinstance(outcome, ActorStartError)


@pytest.mark.real_time
@pytest.mark.parametrize("fatal", FATAL)
def test_a_fatal_exception_during_shutdown_leaves_no_actor_behind(fatal: type[BaseException]) -> None:
    """[ACTOR-21] [ACTOR-26] The other actors' `on_stop` hooks still run."""
    notes: list[str] = []

    class Fatal(Noted):
        async def on_stop(self) -> None:
            raise fatal

    async def main() -> None:
        async with ActorSystem() as system:
            await system.spawn(Noted, notes=notes, label="first")
            await system.spawn(Fatal, notes=notes)
            await system.spawn(Noted, notes=notes, label="last")

    with pytest.raises(fatal):
        run(main())
    assert sorted(notes) == ["first starts", "first stops", "last starts", "last stops", "starts"]


async def test_ask_near_the_recursion_limit_leaves_no_actor_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-9] Wherever in Casty the stack overflows, the actor can still be stopped."""
    # pytest's own hook may need more stack than is left.
    monkeypatch.setattr(sys, "unraisablehook", lambda _: None)

    class Deep(Noted):
        async def receive(self, msg: Any, ctx: Context[Any]) -> None:
            ctx.reply(msg)

    async def at_depth(depth: int, ref: ActorRef[Any]) -> Any:
        return await (at_depth(depth - 1, ref) if depth else ref.ask("deep", timeout=0.01))

    async with ActorSystem() as system:
        limit = sys.getrecursionlimit()
        for depth in range(limit - 60, limit):
            ref = await system.spawn(Deep, name="a", notes=[])
            try:
                assert await at_depth(depth, ref) == "deep"
            except RecursionError, ActorFailedError, ActorStoppedError, TimeoutError:
                pass
            await system.stop(ref, timeout=None)


async def test_actor_stops_if_its_coroutine_is_closed_externally(system: ActorSystem) -> None:
    """[ACTOR-9] [ACTOR-29] A closed coroutine cannot await, so no hook runs, but pending asks get an error."""
    go = asyncio.Event()
    ref = await system.spawn(Noted, name="a", notes=[])
    asked = [await until_it_waits(ref.ask(each, timeout=None)) for each in (go, "queued")]
    (task,) = [task for task in asyncio.all_tasks() if task.get_name() == "a"]
    coroutine: Any = task.get_coro()
    coroutine.close()
    for each in asked:
        with pytest.raises(ActorStoppedError):
            await each
    await assert_stopped(system, ref)
    task.cancel()
    await asyncio.wait([task])
    assert isinstance(task.exception(), RuntimeError)  # a closed coroutine cannot be resumed

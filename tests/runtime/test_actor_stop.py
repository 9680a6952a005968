"""Stopping an actor, including repeated stop requests (guarantees.md)."""

import asyncio
from functools import partial
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Context
from casty.errors import ActorNotFoundError, AskTimeoutError, NameTakenError
from casty.system import ActorSystem
from casty.testing import Probe
from tests.support import logged, settle
from tests.support.actors import Noted, spawn_child


async def test_system_stop_drains_the_mailbox_first(notes: list[str]) -> None:
    """[ACTOR-22]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, notes=notes)
        for number in range(3):
            await ref.send(number)
        stopping = asyncio.create_task(system.stop(ref))
        await asyncio.sleep(0)
        await ref.send("too late")
        await stopping
        notes.append("stopped")
        assert system.dead_letter_count == 1
    assert notes == ["starts", "handles 0", "handles 1", "handles 2", "stops", "stopped"]


async def test_ctx_stop_ends_the_actor_after_the_current_message(notes: list[str]) -> None:
    """[ACTOR-22]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, notes=notes)

        async def stop(ctx: Context[Any]) -> None:
            ctx.stop()
            await ctx.self_ref.send("too late")
            notes.append("still in the current message")

        await ref.send(stop)
        await ref.send("queued")
        await settle()
        assert system.dead_letter_count == 2
    assert notes == ["starts", "still in the current message", "stops"]


async def test_ctx_stop_works_in_on_start_and_from_elsewhere(notes: list[str]) -> None:
    """[ACTOR-22]"""

    class ShortLived(Noted):
        async def on_start(self) -> None:
            self.note("starts")
            self.context.stop()

    async with ActorSystem() as system:
        await system.spawn(ShortLived, notes=notes, label="first")
        await settle()
        actor = Noted(notes, "second")
        await system.spawn(lambda: actor)
        actor.context.stop()
        actor.context.stop()
        await settle()
    assert notes == ["first starts", "first stops", "second starts", "second stops"]


async def test_stop_cancels_an_actor_that_exceeds_the_timeout(
    notes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-22] Queued messages become dead letters, and `on_stop` still runs."""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, name="a", notes=notes)
        await ref.send(asyncio.Event())
        await ref.send("queued")
        await settle()
        await system.stop(ref, timeout=0.001)
        assert system.dead_letter_count == 1
    assert notes == ["starts", "waits", "stops"]
    assert "actor a did not stop within 0.001 s and will be cancelled" in logged(caplog)


async def test_stopping_an_actor_is_idempotent(notes: list[str]) -> None:
    """[ACTOR-22]"""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, notes=notes)
        await asyncio.gather(system.stop(ref), system.stop(ref), system.stop(ref, timeout=None))
        await system.stop(ref)
    assert notes == ["starts", "stops"]


async def test_a_cancelled_stop_continues_without_its_caller(notes: list[str]) -> None:
    """[ACTOR-22] Other callers that wait for the same actor to stop are unaffected."""
    async with ActorSystem() as system:
        ref = await system.spawn(Noted, notes=notes)
        go = asyncio.Event()
        await ref.send(go)
        first = asyncio.create_task(system.stop(ref))
        second = asyncio.create_task(system.stop(ref))
        await settle()
        first.cancel()
        await asyncio.wait([first])
        assert first.cancelled()
        go.set()
        await second
    assert notes == ["starts", "waits", "goes on", "stops"]


async def test_only_refs_of_this_system_can_be_stopped() -> None:
    """[ACTOR-22]"""
    async with ActorSystem() as here, ActorSystem() as there:
        ref = await there.spawn(Noted, name="a", notes=[])
        with pytest.raises(ValueError, match="<ActorRef a> does not belong to this system"):
            await here.stop(ref)


@pytest.mark.parametrize("leak", [False, True])
async def test_an_on_stop_that_takes_too_long_is_cancelled(
    leak: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-23] A `CancelledError` that `on_stop` raises by itself is not reported as a timeout."""

    class Lingering(Noted):
        stop_timeout = 0.001

        async def on_stop(self) -> None:
            if leak:
                raise asyncio.CancelledError
            await asyncio.Event().wait()

    async with ActorSystem() as system:
        ref = await system.spawn(Lingering, name="a", notes=[])
        await system.stop(ref, timeout=None)
    what = "CancelledError()" if leak else "TimeoutError('exceeded the stop_timeout of 0.001 s')"
    assert logged(caplog) == [f"actor a stopped: {what} in on_stop; messages discarded: 0, asks refused: 0"]


def test_default_stop_timeout_is_five_seconds() -> None:
    """[ACTOR-23]"""
    assert Actor.stop_timeout == 5.0


async def test_the_name_of_an_actor_is_taken_until_on_stop_has_returned(system: ActorSystem) -> None:
    """[ACTOR-30]"""
    go = asyncio.Event()

    class Slow(Noted):
        async def on_stop(self) -> None:
            await go.wait()

    ref = await system.spawn(Slow, name="a", notes=[])
    stopping = asyncio.create_task(system.stop(ref))
    await settle()
    with pytest.raises(NameTakenError, match="an actor named 'a' already exists on this node"):
        await system.spawn(Noted, name="a", notes=[])
    with pytest.raises(ActorNotFoundError):
        await system.lookup("a")
    go.set()
    await stopping
    await system.spawn(Noted, name="a", notes=[])


async def test_an_actor_that_has_stopped_keeps_no_state_alive(system: ActorSystem) -> None:
    """[ACTOR-33] The actor object is released even while a ref to it exists."""
    probe = Probe[str]()
    ref = await system.spawn(lambda: probe)
    await system.stop(ref)
    cell = ref.cell  # what a local ref keeps alive
    assert not hasattr(cell, "actor")


@pytest.mark.parametrize("count", [2, 3])
async def test_actors_that_stop_each_other_drain_their_mailboxes(
    count: int, notes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-27] Each actor stops the next one in a ring, and has another message waiting."""

    async def stop(target: ActorRef[Any], ctx: Context[Any]) -> None:
        await ctx.system.stop(target)

    async with ActorSystem() as system:
        refs = [await system.spawn(Noted, notes=notes) for _ in range(count)]
        start = asyncio.Event()
        for ref, following in zip(refs, [*refs[1:], refs[0]], strict=True):
            await ref.send(start)
            await ref.send(partial(stop, following))
            await ref.send("last")
        start.set()
        await asyncio.sleep(0.1)
        assert notes.count("handles last") == notes.count("stops") == count
    assert logged(caplog) == []


async def test_a_child_can_stop_the_actor_that_is_stopping_its_busy_parent(
    notes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-27] The parent is not waiting for its child yet, but its stop will."""
    async with ActorSystem() as system:
        first = await system.spawn(Noted, notes=notes)
        parent = await system.spawn(Noted, notes=notes)
        child = await parent.ask(spawn_child(notes))

        async def stop(target: ActorRef[Any], ctx: Context[Any]) -> None:
            await system.stop(target)

        release = asyncio.Event()
        await parent.send(release)
        await first.send(partial(stop, parent))
        await settle()
        await child.send(partial(stop, first))
        await child.send("last")
        await settle()
        release.set()
        await first.terminated()
    assert "child handles last" in notes
    assert logged(caplog) == []


async def test_stop_still_waits_for_an_actor_that_is_asking_the_caller(notes: list[str]) -> None:
    """[ACTOR-27] The ask times out, after which the asker can stop while the caller is still waiting."""
    async with ActorSystem() as system:
        manager = await system.spawn(Noted, notes=notes, label="manager")
        session = await system.spawn(Noted, notes=notes, label="session")

        async def ask_manager(ctx: Context[Any]) -> None:
            with pytest.raises(AskTimeoutError):
                await manager.ask("hello", timeout=2)

        async def stop_session(ctx: Context[Any]) -> bool:
            await asyncio.sleep(1)
            await system.stop(session)
            return "session stops" in notes

        stopping = asyncio.create_task(manager.ask(stop_session))
        await settle()
        await session.send(ask_manager)
        assert await stopping

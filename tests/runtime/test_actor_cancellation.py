"""Actors whose task is canceled from outside, which must still stop cleanly (guarantees.md)."""

import asyncio
import gc
import logging
from typing import Any

import pytest

from casty.errors import ActorStoppedError
from casty.system import ActorSystem
from tests.support import logged, run, settle, until_it_waits
from tests.support.actors import Gated, Noted, spawn_child


@pytest.mark.usefixtures("failing_actors")
async def test_an_actor_cancelled_in_on_error_stops(notes: list[str]) -> None:
    """[ACTOR-29] The actor stops even though `on_error` would have let it continue."""

    class Deciding(Noted):
        async def on_error(self, exc: Exception) -> bool:
            await asyncio.Event().wait()
            return True

    async with ActorSystem() as system:
        ref = await system.spawn(Deciding, name="a", notes=notes)
        await ref.send(ValueError())
        await settle()
        await system.stop(ref, timeout=0)
    assert notes == ["starts", "stops"]


@pytest.mark.extended
def test_closing_the_loop_under_running_actors_wakes_no_task(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-29] A closed loop cannot notify anyone, so the only output is asyncio's own warning about
    pending tasks.
    """
    notes: list[str] = []

    async def main() -> tuple[Any, ...]:
        system = ActorSystem()
        ref = await system.spawn(Noted, name="running", notes=notes)
        asking = asyncio.create_task(ref.ask(asyncio.Event(), timeout=None))
        queued = asyncio.create_task(ref.ask("queued", timeout=None))
        spawning = system.spawn(Gated, name="starting", notes=notes, gate=asyncio.Event())
        asyncio.create_task(spawning, name="spawner").add_done_callback(lambda _: None)
        await settle()
        return ref, asking, queued

    gc.collect()  # discard garbage from earlier tests
    caplog.clear()
    loop = asyncio.new_event_loop()
    kept = loop.run_until_complete(main())
    loop.close()
    del loop, kept
    gc.collect()
    assert notes == ["starts", "waits", "starts"]
    errors = logged(caplog, by="asyncio", level=logging.ERROR)
    assert {error.splitlines()[0] for error in errors} == {"Task was destroyed but it is pending!"}


async def test_cancelled_error_from_on_stop_of_a_cancelled_actor_is_logged_as_a_failure(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-23] [ACTOR-21] An actor is canceled because it did not stop in time. A `CancelledError` that
    its `on_stop` then raises is logged as a failure of that hook.
    """

    class Leaking(Noted):
        async def on_stop(self) -> None:
            raise asyncio.CancelledError

    async with ActorSystem() as system:
        ref = await system.spawn(Leaking, name="a", notes=[])
        await ref.send(asyncio.Event())
        await settle()
        await system.stop(ref, timeout=0)
    assert logged(caplog) == [
        "actor a did not stop within 0 s and will be cancelled",
        "actor a stopped: CancelledError() in on_stop; messages discarded: 0, asks refused: 0",
    ]


async def test_a_cancelled_task_stops_its_actor(notes: list[str]) -> None:
    """[ACTOR-29] A loop cancels all tasks at teardown, and `on_stop` can still await afterwards."""

    class Patient(Noted):
        async def on_stop(self) -> None:
            await asyncio.sleep(0)
            self.note("stops")

    system = ActorSystem()
    ref = await system.spawn(Patient, notes=notes)
    await system.spawn(Noted, notes=notes, label="other")
    question = asyncio.create_task(ref.ask(asyncio.Event(), timeout=None))
    await settle()
    everything = asyncio.all_tasks() - {asyncio.current_task(), question}
    for task in everything:
        task.cancel()
        task.cancel()  # once or more makes no difference
    with pytest.raises(ActorStoppedError):
        await question
    await settle()
    assert {task.cancelled() for task in everything} == {True}
    assert notes == ["starts", "other starts", "waits", "stops"]


def task_of(name: str) -> asyncio.Task[Any]:
    """Return the task of the running actor with this name."""
    (task,) = [task for task in asyncio.all_tasks() if task.get_name() == name]
    return task


async def test_an_actor_cancelled_in_on_stop_is_over_at_once() -> None:
    """[ACTOR-29] [ACTOR-24] Canceling the task interrupts `on_stop`, and the pending `stop` call returns."""
    system = ActorSystem()
    hanging = asyncio.Event()

    class Hanging(Noted):
        async def on_stop(self) -> None:
            hanging.set()
            await asyncio.Event().wait()

    ref = await system.spawn(Hanging, name="a", notes=[])
    stopping = asyncio.create_task(system.stop(ref))
    await hanging.wait()
    task = task_of("a")
    task.cancel()
    await stopping
    assert task.cancelled()


async def test_cancelling_a_stopping_parent_also_stops_its_busy_child(notes: list[str]) -> None:
    """[ACTOR-29] [ACTOR-24] [ACTOR-23] The parent's `on_stop` still runs after those of its children."""
    system = ActorSystem()
    parent = await system.spawn(Noted, name="parent", notes=notes, label="parent")
    child = await parent.ask(spawn_child(notes))
    await child.send(asyncio.Event())
    stopping = asyncio.create_task(system.stop(parent, timeout=None))
    await settle()
    task_of("parent").cancel()
    await stopping
    assert notes == ["parent starts", "child starts", "child waits", "child stops", "parent stops"]


@pytest.mark.real_time
def test_loop_teardown_during_shutdown_still_runs_every_on_stop(notes: list[str]) -> None:
    """[ACTOR-29] [ACTOR-23] Ctrl-C tears the loop down like this, possibly while parents are waiting for
    their children.
    """

    async def main() -> None:
        system = ActorSystem()
        parent = await system.spawn(Noted, name="parent", notes=notes, label="parent")
        child = await parent.ask(spawn_child(notes))
        await child.send(asyncio.Event())
        await until_it_waits(system.shutdown())

    run(main())
    assert notes == ["parent starts", "child starts", "child waits", "child stops", "parent stops"]

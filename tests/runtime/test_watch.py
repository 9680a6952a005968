"""`ctx.watch` and `ref.terminated` report that an actor has stopped."""

import asyncio
from random import Random
from typing import Any

import pytest

from casty import Actor, ActorFailedError, ActorRef, ActorSystem, Context, Restart, Terminated
from casty.testing import Probe
from tests.cluster.harness import BOUND, client, pair, within
from tests.network.inside import routes_of
from tests.support import seeds, settle
from tests.support.actors import Noted
from tests.support.growth import assert_linear, work_of


class Watcher(Actor[ActorRef[Any]]):
    """An actor that watches each ref it receives, and puts the `Terminated` events in a queue."""

    def __init__(self) -> None:
        self.events: asyncio.Queue[Terminated] = asyncio.Queue()

    async def receive(self, msg: ActorRef[Any], ctx: Context[ActorRef[Any]]) -> None:
        ctx.watch(msg)
        ctx.reply(None)

    async def on_terminated(self, event: Terminated) -> None:
        self.events.put_nowait(event)


class Fragile(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg == "fail":
            raise ValueError(msg)
        ctx.stop()


@pytest.mark.usefixtures("failing_actors")
async def test_each_termination_is_reported_once(system: ActorSystem) -> None:
    """[ACTOR-47] The event gives the reason, and watching an actor twice does not duplicate it."""
    watcher = Watcher()
    ref = await system.spawn(lambda: watcher)
    for message, reason, text in (("fail", "failed", "ValueError('fail')"), ("stop", "stopped", "")):
        fragile = await system.spawn(Fragile)
        await ref.ask(fragile)
        await ref.ask(fragile)
        await fragile.send(message)
        assert await within(watcher.events.get()) == Terminated(fragile, reason, text)
        await ref.ask(fragile)
        assert (await within(watcher.events.get())).reason == "unknown"
    await settle()
    assert watcher.events.empty()


async def test_only_refs_are_watched(system: ActorSystem) -> None:
    """[ACTOR-47] Passing a name raises an error, rather than creating a watch that never fires."""
    ref = await system.spawn(Watcher)
    name: Any = "fragile"
    with pytest.raises(ActorFailedError, match=r"TypeError: watch\(\) expects an ActorRef, not 'fragile'"):
        await ref.ask(name)


@pytest.mark.usefixtures("failing_actors")
async def test_restart_is_not_a_termination(system: ActorSystem) -> None:
    """[ACTOR-47]."""
    fragile = await system.spawn(Fragile, supervision=Restart())
    end = asyncio.create_task(fragile.terminated())
    await fragile.send("fail")
    await settle()
    assert not end.done()
    await fragile.send("stop")
    assert (await within(end)).reason == "stopped"


async def test_no_termination_event_is_delivered_after_a_watch_has_ended(system: ActorSystem) -> None:
    """[ACTOR-47] No event arrives even if the watched actor has just stopped, or if the watcher itself has
    stopped.
    """
    watcher = Watcher()
    ref = await system.spawn(lambda: watcher)
    for count in range(6):
        fragile = await system.spawn(Fragile)
        await ref.ask(fragile)
        if count:
            await fragile.send("stop")
            for _ in range(count - 1):
                await asyncio.sleep(0)
        watcher.context.unwatch(fragile)
        if not watcher.events.empty():  # the event came before the watch ended
            assert watcher.events.get_nowait().ref == fragile
        await fragile.send("stop")
        await settle()
        assert watcher.events.empty()
    last = await system.spawn(Probe[str])
    await ref.ask(last)
    await system.stop(ref)
    await system.stop(last)
    watcher.context.watch(last)
    await settle()
    assert watcher.events.empty()


@pytest.mark.usefixtures("failing_actors")
async def test_an_actor_on_another_node_is_watched_like_one_here() -> None:
    """WATCH-1: Remote actors report the same reasons as local ones, plus "unreachable" for a lost node."""
    async with pair() as (a, b):
        watcher = Watcher()
        ref = await a.spawn(lambda: watcher)
        for number, (message, reason) in enumerate((("fail", "failed"), ("stop", "stopped"))):
            await b.spawn(Fragile, name=f"fragile{number}")
            there = await a.lookup(f"fragile{number}", Fragile)
            await ref.ask(there)
            others = asyncio.create_task(there.terminated())
            await asyncio.sleep(0)
            await there.send(message)
            assert (await within(watcher.events.get())).reason == reason
            assert (await within(others)).reason == reason
        missing = a.ref("missing", node="b")
        assert (await within(missing.terminated())).reason == "unknown"
        assert (await within(a.ref("x", node="nowhere").terminated())).reason == "unreachable"


async def test_graceful_shutdown_reports_watched_actors_as_stopped() -> None:
    """[ACTOR-47], WATCH-1: After a graceful shutdown, remote watchers get the reason "stopped" rather than
    "unreachable".
    """
    async with client(node_id="a") as a:
        b = client(a, node_id="b")
        await b.spawn(Probe[str], name="before the start")
        async with b:
            await b.spawn(Probe[str], name="after it")
            refs = [await a.lookup(name, timeout=BOUND) for name in ("before the start", "after it")]
            ends = [asyncio.create_task(ref.terminated()) for ref in refs]
            for ref in refs:  # a reply proves that the earlier watch has arrived
                with pytest.raises(ActorFailedError):
                    await ref.ask(1, timeout=BOUND)
        assert [(await within(end)).reason for end in ends] == ["stopped", "stopped"]


async def test_a_watcher_learns_that_a_node_is_gone() -> None:
    """WATCH-1: The reason is "unreachable", because the actor may still be running."""
    async with client(node_id="a") as a:
        b = client(a, node_id="b")
        async with b:
            await b.spawn(Probe[str], name="probe")
            there = await a.lookup("probe", timeout=BOUND)
            end = asyncio.create_task(there.terminated())
            await asyncio.sleep(0.01)
            for connection in list(routes_of(b).all()):
                connection.close()
            event = await within(end)
            assert (event.reason, event.text) == (
                "unreachable",
                "the connection with node b was lost or never established",
            )


@seeds(10)
@pytest.mark.parametrize("is_remote", [False, True])
async def test_successive_actors_with_one_name_each_report_their_termination(
    is_remote: bool, seed: int
) -> None:
    """[ACTOR-47], WATCH-1: Actors with the same name are spawned, watched and made to fail in turn while
    the watcher is busy. The watcher then gets one event for each watched actor, in order.
    """

    class Busy(Noted):
        async def on_terminated(self, event: Terminated) -> None:
            self.note(event.text)

    rng = Random(seed)
    notes: list[str] = []
    async with pair() as (a, b):
        home = b if is_remote else a
        watcher = Busy(notes)
        ref = await a.spawn(lambda: watcher)
        worker = a.ref("worker", node=str(home.node_id))
        await ref.send(go := asyncio.Event())
        watched = dict[int, None]()
        for number in range(30):
            local = await home.spawn(Noted, [], name="worker")
            for _ in range(rng.randrange(5)):
                if rng.random() < 0.1:
                    watcher.context.unwatch(worker)
                    watched.clear()
                else:
                    watcher.context.watch(worker if is_remote or rng.random() < 0.5 else local)
                    watched[number] = None
            if is_remote:
                await worker.ask("the watches have arrived")
            with pytest.raises(ActorFailedError):
                await local.ask(ValueError(number))
        go.set()
        await asyncio.sleep(1)
        assert notes[3:] == [f"ValueError({number})" for number in watched]


@pytest.mark.parametrize("reason", ["stopped", "unreachable"])
async def test_repeated_watches_of_a_remote_actor_count_once(reason: str) -> None:
    """[ACTOR-47], WATCH-1: Repeated watches do not accumulate tasks."""
    async with pair() as (a, b):
        probe = Probe[str]()
        await a.spawn(lambda: probe)
        local = await b.spawn(Fragile, name="fragile")
        there = await a.lookup("fragile")
        tasks = len(asyncio.all_tasks())
        for _ in range(100):
            probe.watch(there)
        await asyncio.sleep(1)
        assert len(asyncio.all_tasks()) <= tasks + 4
        if reason == "stopped":
            await b.stop(local)
        else:
            for connection in list(routes_of(b).all()):
                connection.close()
        probe.watch(there)
        assert (await probe.expect_terminated(there)).reason == reason
        with pytest.raises(AssertionError, match="did not stop"):
            await probe.expect_terminated(there)


async def test_a_remote_watch_begins_before_the_next_ask() -> None:
    """[ACTOR-47] The order holds even if the watch and the ask arrive in the same batch."""
    async with pair() as (a, b):
        probe = Probe[str]()
        await a.spawn(lambda: probe)
        for name in ("other", "fragile"):
            await b.spawn(Fragile, name=name)
        probe.watch(a.ref("other", node="b"))  # a single ask leaves at once; the next ones leave together
        probe.watch(there := a.ref("fragile", node="b"))
        with pytest.raises(ActorFailedError):
            await there.ask("fail")
        assert (await probe.expect_terminated(there)).reason == "failed"


@pytest.mark.extended
async def test_ending_many_watches_of_one_actor_takes_linear_work(system: ActorSystem) -> None:
    async def work_at(count: int) -> int:
        fragile = await system.spawn(Fragile)
        watchers = [await system.spawn(Watcher) for _ in range(count)]
        for watcher in watchers:
            await watcher.ask(fragile)

        async def stop_watchers() -> None:
            for watcher in watchers:
                await system.stop(watcher)
            await settle()

        return await work_of(stop_watchers())

    await assert_linear(work_at, 100)


@pytest.mark.extended
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("reason", ["unknown", "unreachable"])
async def test_many_watches_of_a_missing_remote_actor_take_linear_work(reason: str) -> None:
    async def work_at(count: int) -> int:
        async with pair() as (a, b):
            fragile = await b.spawn(Fragile, name="fragile")
            remote = await a.lookup("fragile")
            await (b.stop(fragile) if reason == "unknown" else b.shutdown())
            await asyncio.sleep(BOUND)  # a watch costs more while the node is being dialed
            watches = asyncio.gather(*(remote.terminated() for _ in range(count)))
            work = await work_of(watches)
            assert {event.reason for event in watches.result()} == {reason}
            return work

    await assert_linear(work_at, 100)

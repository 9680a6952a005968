"""`on_terminated` and `on_child_stopped` follow the last messages of the actor that stopped (ACTOR-47)."""

import asyncio
from contextvars import ContextVar
from typing import Any

import pytest

from casty import Actor, ActorRef, ActorSystem, Context, DistributedActorSystem, Terminated
from casty.testing import Cluster, run

each_hook = pytest.mark.parametrize("hook", ["on_terminated", "on_child_stopped"])


class Worker(Actor[Any]):
    """Sends each of the given numbers to a ref, and stops."""

    async def receive(self, msg: tuple[ActorRef[int], list[int]], ctx: Context[Any]) -> None:
        to, numbers = msg
        for number in numbers:
            await to.send(number)
        ctx.stop()


class Collector(Actor[Any]):
    """Notes numbers and the worker's end. A ref is a worker to watch, and "call" sends to the worker."""

    def __init__(self, seen: list[object]) -> None:
        self.seen = seen

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        if msg == "on_child_stopped":
            self.worker = await ctx.spawn(Worker)
            ctx.reply(self.worker)
        elif isinstance(msg, ActorRef):
            self.worker = msg
            ctx.watch(msg)
            ctx.reply(msg)
        elif msg == "call":
            await self.worker.send((ctx.self_ref, []))
        else:
            await asyncio.sleep(0.1)
            self.seen.append(msg)

    async def on_terminated(self, event: Terminated) -> None:
        self.seen.append("end")

    async def on_child_stopped(self, child: ActorRef[Any], error: BaseException | None) -> None:
        self.seen.append("end")


def collect(hook: str, before: list[object], results: list[int], after: list[object], **options: Any) -> list:
    """Queue messages before and after a worker's results, and return what the collector has seen."""
    seen: list[object] = []

    async def main() -> None:
        async with ActorSystem(on_dead_letter=lambda letter: None, **options) as system:
            collector = await system.spawn(Collector, seen)
            worker = await collector.ask(await system.spawn(Worker) if hook == "on_terminated" else hook)
            for message in before:
                await collector.send(message)
            await worker.send((collector, results))
            await asyncio.sleep(0.01)
            for message in after:
                await collector.send(message)
            await asyncio.sleep(30)

    run(main)
    return seen


@each_hook
@pytest.mark.parametrize(
    "options",
    [{}, {"mailbox_size": 50}, {"context": [ContextVar("id")]}],
    ids=["plain", "bounded", "traced"],
)
def test_hook_follows_the_last_result_and_changes_no_order(hook: str, options: dict[str, Any]) -> None:
    """[ACTOR-47]"""
    assert collect(hook, ["a", "b"], [1, 2], ["c"], **options) == ["a", "b", 1, 2, "end", "c"]


@each_hook
def test_hook_for_a_silent_actor_runs_next(hook: str) -> None:
    """[ACTOR-47]"""
    assert collect(hook, ["a", "b"], [], []) == ["a", "end", "b"]


@each_hook
def test_call_to_the_stopped_actor_moves_its_results_and_the_hook_to_the_front(hook: str) -> None:
    """[ACTOR-47] Otherwise, a router would send its whole backlog to the stopped actor."""
    assert collect(hook, ["a", "call", "b", "c"], [1, 2], []) == ["a", 1, 2, "end", "b", "c"]


@pytest.mark.parametrize(
    ("before", "expected"),
    [([], [1, 2, 3, "end"]), (["a", "call", "b"], ["a", "end", "b", 1, 2, 3])],
    ids=["collector", "router"],
)
async def test_hook_follows_the_results_from_another_node_unless_the_actor_is_called(
    cluster: Cluster, before: list[object], expected: list[object]
) -> None:
    """[ACTOR-47]"""
    seen: list[object] = []
    system = await cluster.start(1, lambda system: system.spawn(Worker, name="worker"))
    collector = await system.spawn(Collector, seen)
    worker = await collector.ask(await system.lookup("worker", Worker))
    await asyncio.sleep(1)
    for message in before:
        await collector.send(message)
    await worker.send((collector, [1, 2, 3]))
    await asyncio.sleep(5)
    assert seen == expected


class Keyed(Worker):
    def __init__(self, *arguments: object) -> None:
        pass


@pytest.mark.parametrize("kind", ["distributed", "singleton"])
@pytest.mark.parametrize("watcher", ["n1", "outsider"])
async def test_hook_follows_the_results_of_an_actor_that_can_move(
    cluster: Cluster, kind: str, watcher: str
) -> None:
    """[ACTOR-47]"""
    seen: list[object] = []

    def setup(system: DistributedActorSystem) -> None:
        system.distribute("distributed", Keyed)
        system.singleton("singleton", Keyed)

    async def watch(system: DistributedActorSystem) -> None:
        collector = await system.spawn(Collector, seen)
        worker = (
            system.ref("distributed/1", Keyed) if kind == "distributed" else await system.lookup(kind, Keyed)
        )
        await collector.ask(worker)
        await asyncio.sleep(1)
        await worker.send((collector, [1, 2, 3]))
        await asyncio.sleep(5)

    outsider = await cluster.start(1, setup)
    await (watch(outsider) if watcher == "outsider" else cluster.run_on(watcher, watch))
    assert seen == [1, 2, 3, "end"]

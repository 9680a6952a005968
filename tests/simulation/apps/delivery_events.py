"""Events that exercise job keys, limits, heartbeats and progress. `deliveries` checks every attempt."""

import math
from collections.abc import Callable, Generator
from contextlib import aclosing, contextmanager
from typing import Any

from casty.cli.admin.repairs import ask
from casty.testing.sim.process import Host
from tests.simulation.apps import health, new_clusters
from tests.simulation.apps.deliveries import CONCURRENCY, HEARTBEAT_TIMEOUT, Attempt, Batch, GetStates, Limits
from tests.simulation.apps.node import Node
from tests.simulation.apps.world import LIVENESS_SECONDS, World

BACKLOG = {"a": 10, "b": 4, "c": 2}
"""The number of jobs per key. The largest key is enqueued first, so it could starve the others."""
LOST_SECONDS = 1.2 * HEARTBEAT_TIMEOUT + 1.0
"""An attempt without heartbeats is lost, and its backoff is over, within this time."""
REACTION_SECONDS = 2.0
"""A healthy cluster delivers an interruption or a progress value within this time."""


def backlog(world: World) -> None:
    """Lose a worker, and sometimes pause all actors, while several keys have a backlog."""
    batch = _enqueue(world, BACKLOG)
    world.wait(world.rng.uniform(0.1, 1.0))
    with _lost_worker(world, world.rng.choice(world.deliveries.hosts)):
        world.wait(world.rng.choice((1.0, LOST_SECONDS)))
    health.require_service(world)
    if world.rng.random() < 0.5:
        world.retry_on_leader(
            "actors can be paused", lambda node: ask(node.started, {"op": "pause", "name": ""}, 5.0)
        )
        world.wait(2.0)
        world.retry_on_leader("actors can be resumed", new_clusters.resume)
    _drain(world, batch)


def new_limits(world: World) -> None:
    """Deploy other limits during a backlog. Afterward, exactly the new limits apply."""
    model = world.deliveries
    batch = _enqueue(world, BACKLOG)
    world.wait(world.rng.uniform(0.1, 1.0))
    model.limits = Limits(*world.plan.job_limits[1])
    batch.versions.append(model.limits)
    for host in world.rng.sample(model.hosts, 2):
        world.restart(host)
        world.wait(1.0)
    _drain(world, batch)
    batch = _enqueue(world, {"a": 8}, is_held=True)
    expected = min(model.limits.slots, CONCURRENCY)
    world.wait_until("a key uses all its slots", lambda: len(batch.running) >= expected, batch)
    batch.release()
    _drain(world, batch)


def held_slots(world: World) -> None:
    """Restore a backup in which running jobs hold the slots of their keys."""
    batch = _enqueue(world, BACKLOG, is_held=True)
    if not world.wait(5.0, lambda: batch.running):
        world.stop_faults()
        world.wait_until("jobs start", lambda: batch.running, batch)
    new_clusters.restore(world)
    _drain(world, batch)


def interruptions(world: World) -> None:
    """Interrupt the long jobs of one worker, and lose the other worker [ACTOR-102] [ACTOR-103]."""
    health.become_healthy(world)
    member, client = world.deliveries.hosts
    count = 2 * CONCURRENCY
    batch = _enqueue(world, {f"key{number}-": 1 for number in range(count)}, is_held=True)
    with _observed(world, batch) as states:
        world.wait_until("jobs start", lambda: len(batch.running) == count, batch)
        interrupted = [attempt for attempt in batch.running if attempt.node.host is member]
        lost = [attempt for attempt in batch.running if attempt.node.host is client]
        _require_progress(world, states, batch.running)
        _interrupt(world, batch, states, interrupted)
        world.wait(LOST_SECONDS)  # the idle worker would take any job that the queue gave up on
        if len(batch.attempts) > count:
            world.fail("heartbeats keep an attempt alive", str(batch.attempts[count:]))

        cancelled = lost.pop()
        _command(world, batch, ["cancel", [cancelled.job.name], False])
        saved = dict(states)
        world.healthy_since = math.inf
        with _lost_worker(world, client):
            seconds = LOST_SECONDS + REACTION_SECONDS
            if not world.wait(seconds, lambda: len(batch.attempts) == count + len(lost)):
                world.fail("a lost attempt is retried", f"not within {seconds:g} s: {lost}")
        retries = batch.attempts[count:]
        for retry in retries:
            if retry.inherited is None or retry.inherited < saved[retry.job.name][1]:
                world.fail("a retry gets the last progress", f"{retry} follows {saved}")
        health.require_service(world)
        world.wait(REACTION_SECONDS)  # the lost attempts may be reporting progress again
        _require_progress(world, states, retries)
        if states[cancelled.job.name][0] != "open":
            world.fail("Failed waits for lost attempts", f"{cancelled} has {states}")

        _command(world, batch, ["cancel", [cancelled.job.name], True])
        for retry in retries:
            retry.is_held = False
        world.wait_until("a success or an interruption stops lost attempts", lambda: not batch.running, batch)
        world.wait_until("all deliveries finish", lambda: "open" not in _kinds(states), states)


def _require_progress(world: World, states: dict[str, Any], attempts: list[Attempt]) -> None:
    """Require that the observer sees the next step of each attempt."""
    current = {attempt.job.name: [attempt.number, attempt.step] for attempt in attempts}

    def has_advanced() -> bool:
        return bool(states) and all((states[name][1] or []) > value for name, value in current.items())

    _promptly(world, "an observer sees progress", has_advanced, states)


def _interrupt(world: World, batch: Batch, states: dict[str, Any], attempts: list[Attempt]) -> None:
    _command(world, batch, ["cancel", [attempt.job.name for attempt in attempts], True])
    _promptly(world, "an interrupted handler stops", lambda: all(each.has_ended for each in attempts), attempts)
    expected = {attempt.job.name: ["may have acted", [attempt.number, attempt.step]] for attempt in attempts}
    _promptly(world, "Failed comes with the last progress", lambda: expected.items() <= states.items(), states)


def _promptly(world: World, guarantee: str, condition: Callable[[], object], evidence: object) -> None:
    if not world.wait(REACTION_SECONDS, condition):
        world.fail(guarantee, f"not within {REACTION_SECONDS:g} s: {evidence}")


def _enqueue(world: World, sizes: dict[str, int], *, is_held: bool = False) -> Batch:
    model = world.deliveries
    number = len(model.batches)
    batch = Batch(f"dispatcher/{number}", world.clock.now, [model.limits], is_held)
    model.batches.append(batch)
    _command(world, batch, ["enqueue", number, sizes])
    return batch


def _command(world: World, batch: Batch, message: list[Any]) -> None:
    """Send a command to the batch's actor, and end the faults if they keep it from arriving."""

    async def send(node: Node) -> None:
        await node.caller.ref(batch.address).ask(message, timeout=5.0)

    for host in world.hosts:
        if world.try_on(host, send) is None:
            return
    world.stop_faults()
    world.retry_on_leader("a healed cluster serves", send)


def _drain(world: World, batch: Batch) -> None:
    """End the faults, and require that every job succeeds. A leaked slot would block its key forever."""
    health.require_service(world)
    states: dict[str, Any] = {}

    async def read(node: Node) -> None:
        states.update(await node.caller.ref(batch.address).ask(GetStates(), timeout=5.0))

    deadline = world.clock.now + LIVENESS_SECONDS
    while _kinds(states) != {"done"}:
        if world.clock.now > deadline:
            world.fail("all deliveries finish", f"not within {LIVENESS_SECONDS:g} s: {states}")
        world.wait(0.5)
        world.retry_on_leader("a healed cluster serves", read)


def _kinds(states: dict[str, Any]) -> set[str]:
    return {state for state, _ in states.values()}


@contextmanager
def _observed(world: World, batch: Batch) -> Generator[dict[str, Any]]:
    """Yield a dictionary that an observer of `GetStates` keeps up to date."""
    states: dict[str, Any] = {}

    async def observe(node: Node) -> None:
        async with aclosing(node.caller.ref(batch.address).observe(GetStates())) as replies:
            async for reply in replies:
                for name, (_, progress) in states.items():
                    if (reply[name][1] or []) < (progress or []):
                        world.violate("progress never regresses", f"{reply} follows {states}")
                states.update(reply)

    [node] = world.running(world.members[-1:])
    observer = node.start_task(observe(node))
    yield states
    observer.cancel()


@contextmanager
def _lost_worker(world: World, host: Host) -> Generator[None]:
    """Kill a worker, freeze it until its attempts are lost, or cut it off until the block ends."""
    fates = ["cut", "pause"]
    if world.plan.has_disks or host in world.clients:
        fates.append("kill")
    fate = world.rng.choice(fates)
    world.note(f"lost worker: {fate}", host)
    world.counts[f"delivery worker: {fate}"] += 1
    others = [other for other in world.hosts if other is not host and fate == "cut"]
    for other in others:
        world.network.cut(host.address, other.address)
    if host.process is not None and fate == "kill":
        world.kill(host, power=False)
    elif host.process is not None and fate == "pause":
        host.process.pause(LOST_SECONDS + 1.0)
    yield
    for other in others:
        world.network.heal(host.address, other.address)

"""The workload that calls and watches rooms, the simulation's distributed actors, from every node."""

import asyncio
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from casty import ActorFailedError, ActorRef, CastyError, DistributedActorSystem
from tests.simulation.apps.rooms import FLAKY, KEYS, NAME, Reminder, Room, Visit

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

LONG_TIMEOUT = 15.0
"""A timeout that outlasts any graceful move, and the failover after a crash."""

BACKLOG_MESSAGE_SECONDS = 0.5


def distribute(node: Node, system: DistributedActorSystem) -> None:
    """Make a node a host of the distributed actor type `Room`."""
    system.distribute(NAME, partial(Room, node), duration=node.world.plan.room_lease_seconds)
    node.hosts_rooms = True


def ref_to(node: Node, key: str) -> ActorRef[Visit | Reminder]:
    """Return a ref to the `Room` actor with this key.

    If a reply has brought the node such a ref, return that one, to test that refs survive being sent
    (ACTOR-116).
    """
    return node.room_refs.get(key) or node.started.ref(f"{NAME}/{key}", Room)


async def rooms(node: Node, rng: Random) -> None:
    """Make bursts of calls to random `Room` actors until the simulation stops its workload.

    Also watch two of them for termination, and sometimes send a message to an instance that has stopped.
    """
    for key in rng.sample(KEYS, 2):
        node.start_task(_keep_watching(node, key))
    while node.world.is_working:
        key = rng.choice((*KEYS, FLAKY))
        for _ in range(rng.choice((1, 2, 5))):
            start_call(node, rng, key)
        if rng.random() < 0.3:
            await _remind_old_instance(node, key)
        await asyncio.sleep(rng.uniform(0.001, 2 * node.world.plan.pause_seconds))


async def stream(node: Node, rng: Random, seconds: float) -> None:
    """Call random `Room` actors every few milliseconds for `seconds`.

    A room that moves to another host meanwhile is then likely to have calls in flight.
    """
    until = node.world.clock.now + seconds
    while node.world.clock.now < until:
        start_call(node, rng, rng.choice(KEYS))
        await asyncio.sleep(rng.uniform(0.001, 0.04))


async def queue_backlog(node: Node, key: str, seconds: float) -> None:
    """Send the `Room` actor `key` a series of messages that together keep it busy for `seconds`."""
    for _ in range(round(seconds / BACKLOG_MESSAGE_SECONDS)):
        await send(node, key, seconds=BACKLOG_MESSAGE_SECONDS)


def start_call(node: Node, rng: Random, key: str) -> None:
    """Start a random `send` or `ask` to the `Room` actor `key`, in the background.

    The message may make the actor stop or raise, and an `ask` may time out or be cancelled.
    """
    act = rng.choices(("stay", "stop", "fail"), (20, 2, 1))[0]
    seconds = rng.choice((0.0, 0.0, 0.0, 0.05))
    if rng.random() < 0.5:
        node.start_task(send(node, key, act, seconds))
        return
    timeout = rng.choice((0.05, 1.0, LONG_TIMEOUT, LONG_TIMEOUT, LONG_TIMEOUT))
    other = rng.choice(KEYS) if rng.random() < 0.1 else None
    node.maybe_cancel(node.start_task(ask(node, key, act, seconds, timeout, other)), rng)


async def send(node: Node, key: str, act: str = "stay", seconds: float = 0.0) -> None:
    """Send a `Visit` to the `Room` actor `key`, and record the call and any error for the checks."""
    model = node.world.rooms
    call = model.begin(node, "send", key)
    try:
        await ref_to(node, key).send(Visit(call.number, act, seconds, None))
    except CastyError as error:
        model.record_error(call, error, is_expected=False)
        raise
    except asyncio.CancelledError:
        call.is_abandoned = True
        raise


async def ask(
    node: Node,
    key: str,
    act: str = "stay",
    seconds: float = 0.0,
    timeout: float = LONG_TIMEOUT,
    other: str | None = None,
) -> None:
    """Ask the `Room` actor `key` with a `Visit`, record the call, and check that the reply matches it.

    With `other`, the message carries a ref to the room with that key. The reply returns it, and later calls use
    it.
    """
    world = node.world
    call = world.rooms.begin(node, "ask", key)
    visit = Visit(call.number, act, seconds, None if other is None else ref_to(node, other))
    try:
        receipt = await node.check_timeout(str(call), ref_to(node, key).ask(visit, timeout=timeout), timeout)
    except CastyError as error:
        has_failed = act == "fail" and call.handler is not None and isinstance(error, ActorFailedError)
        had_short_timeout = timeout < LONG_TIMEOUT and world.clock.now >= call.began + 0.99 * timeout
        world.rooms.record_error(call, error, is_expected=has_failed or had_short_timeout)
        raise
    except asyncio.CancelledError:
        call.is_abandoned = True
        raise
    if call.handler is None or receipt.number != call.number:
        world.violate("an ask gets its own reply", f"{call} got {receipt}")
    if other is not None and receipt.ref is not None:
        node.room_refs[other] = receipt.ref


async def ask_all(node: Node, timeout: float = LONG_TIMEOUT) -> None:
    """Ask the `Room` actors of all `KEYS` concurrently, and wait for their replies."""
    await asyncio.gather(*(node.start_task(ask(node, key, timeout=timeout)) for key in KEYS))


async def _remind_old_instance(node: Node, key: str) -> None:
    """Send a `Reminder` to the latest stopped instance of the room `key` on this node, if there is one.

    It goes through that instance's `self_ref`, as it would from a task that outlived the instance.
    """
    for instance in reversed(node.world.rooms.instances[key]):
        if instance.node is node and not instance.is_running and instance.self_ref is not None:
            node.world.counts["sends to an old self_ref"] += 1
            await instance.self_ref.send(Reminder(instance.number))
            return


async def watch(node: Node, key: str) -> None:
    """Wait until the `Room` actor `key` is reported as terminated, and check that it really ended (ACTOR-116).

    A report that it is unreachable is accepted unchecked if faults were possible when the wait began.
    """
    world = node.world
    began = world.clock.now
    ended = await ref_to(node, key).terminated()
    world.counts[f"room watch: {ended.reason}"] += 1
    if ended.reason == "unreachable" and began < world.rooms.graceful_since:
        return
    if not any(began <= each.ended_at <= world.clock.now for each in world.rooms.instances[key]):
        world.violate("a watch reports only real terminations", f"{node.name} since {began:.4f}: {ended}")


async def _keep_watching(node: Node, key: str) -> None:
    while node.world.is_working:
        watching = node.start_task(watch(node, key))
        while not watching.done() and node.world.is_working:
            await asyncio.wait([watching], timeout=1.0)
        watching.cancel()
        await asyncio.sleep(0.5)

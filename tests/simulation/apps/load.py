"""Events that check liveness: without faults, all work is served within a bound, whatever other clients do.

The bound does not grow with the load, except that timers fire in deadline order. The load comes from an
additional client, so the workloads on the other nodes keep running their own checks.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

from casty import CastyError, Client, DiskFullError, connect
from casty.raft_host.members.disk_quota import SNAPSHOT_SECONDS
from casty.testing.recorder import wrap
from casty.testing.sim.files import CAPACITY
from casty.testing.sim.process import Host, Process
from casty.types import Lease
from tests.simulation.apps.application import LEASE_SECONDS
from tests.simulation.apps.crowd import WORK_SECONDS, Count, Report, add_crowd
from tests.simulation.apps.hostile import add_hostile
from tests.simulation.apps.new_clusters import DIRECTORY
from tests.simulation.apps.node import Node
from tests.simulation.apps.world import LIVENESS_SECONDS, World

FLOOD = 600
"""The number of work steps in one flood, which takes three times as long as the longest latency bound."""

STEP_SECONDS = 0.1
STEP_COMMITS = 6
"""The time limit for one step: seconds for scheduling, plus commits for in-flight batches and its own."""

LARGE_BYTES = 100_000
ROW_BYTES = 20_000
DISK_BYTES = 4 << 20
MARGIN_BYTES = DISK_BYTES // 8
"""The disk's reserve, which holds eight log segments as it does on a real disk."""
FREE_BYTES = 900_000
"""The free space that remains for Casty after another program has filled the disk."""


@contextlib.asynccontextmanager
async def _connect(world: World) -> AsyncGenerator[Client]:
    async with connect(world.seeds, name="visitor", trusted_modules=[]) as client:
        add_crowd(client, world, None)
        add_hostile(client, None)
        yield client


def run_client[T](world: World, guarantee: str, job: Callable[[Client], Awaitable[T]]) -> T:
    """Run `job` on a new light client and return its result. A failure violates `guarantee`."""

    async def run() -> T:
        async with _connect(world) as client:
            return await job(client)

    try:
        return world.run_offline(world.spare, run)
    except (CastyError, TimeoutError) as error:
        world.fail(guarantee, repr(error))


def start_client(world: World, job: Callable[[Client], Awaitable[object]]) -> Process:
    """Start `job` on a new light client in the background. Stop it with `world.spare.leave()`."""

    async def main(process: Process) -> None:
        async with _connect(world) as client:
            await job(client)

    return world.spare.start(main)


def new_name(world: World) -> str:
    return f"crowd/{world.rng.getrandbits(32)}"


# ------------------------------------------------------------------------------------------------------- floods


def step_seconds(world: World) -> float:
    """Return the latency bound for one request in a healthy cluster."""
    return STEP_SECONDS + STEP_COMMITS * world.commit_seconds


def require_progress(world: World, load: str, *, timers_are_late: bool = False, delay: float = 0.0) -> None:
    """Require that a random node's messages, queries, observers and timers are served in time.

    `load` describes the competing load, which may add `delay` seconds to each step.
    """
    bound = step_seconds(world) + delay
    first = new_name(world)
    second = new_name(world)

    async def use_all(node: Node) -> None:
        async def step(what: str, call: Awaitable[object], expected: int, steps: int = 1) -> None:
            began = world.clock.now
            answer = await call
            if (took := world.clock.now - began) > steps * bound or answer != expected:
                text = f"{what} of {node.name} got {answer} after {took:.3f} s, during {load}"
                world.violate("all work is served", f"{text}; expected {expected} within {steps * bound:.3f} s")

        one = node.caller.ref(first)
        other = node.caller.ref(second)
        await step("the first message", one.ask(["add"]), 1, steps=3)  # it may need a session
        await step("a query", one.ask(Count()), 1)
        async with aclosing(other.observe(Count())) as counts:
            await step("an observer", anext(counts), 0)
            await step("a message", one.ask(["send", second, 1, ["add"]]), 1)
            await step("a sent message", anext(counts), 1, steps=2)
            await step("a message", other.ask(["after", [0.001], ["add"]]), 1)
            if timers_are_late:
                await asyncio.sleep(0.01)
                await step("a message after a timer", other.ask(["look"]), 2)
            else:
                await step("a timer", anext(each async for each in counts if each > 1), 2, steps=2)

    if (failure := world.try_on(world.rng.choice(world.hosts), use_all)) is not None:
        world.fail("all work is served", f"during {load}: {failure}")


async def _asks(client: Client, name: str) -> None:
    await asyncio.gather(*(client.ref(name).ask(["work"], timeout=None) for _ in range(FLOOD)))


async def _queries(client: Client, name: str) -> None:
    await asyncio.gather(*(client.ref(name).ask(Report(each), timeout=None) for each in range(FLOOD)))


async def _observers(client: Client, name: str) -> None:
    """Flood an actor with observers, half of which share the same query."""

    async def observe(number: int) -> None:
        async with aclosing(client.ref(name).observe(Report(max(number, 0)))) as answers:
            await anext(answers)
            if number == FLOOD // 2 - 1:
                await client.ref(name).ask(["add"])
            await anext(answers)

    await asyncio.gather(*map(observe, range(-FLOOD // 2, FLOOD // 2)))


async def _timers(client: Client, name: str) -> None:
    await client.ref(name).ask(["after", [0.001] * FLOOD, ["work"]])
    await _until_done(client, name)


async def _sent_messages(client: Client, name: str) -> None:
    await client.ref(f"{name}-sender").ask(["send", name, FLOOD, ["work"]])
    await _until_done(client, name)


async def _until_done(client: Client, name: str) -> None:
    while await client.ref(name).ask(Count()) < FLOOD:
        await asyncio.sleep(0.1)


FLOODS: list[Callable[[Client, str], Coroutine[Any, Any, None]]] = [
    *(_asks, _queries, _observers, _timers, _sent_messages)
]


def flood(world: World) -> None:
    """Flood the leader with two kinds of work, and sometimes follow with a client that stops reading."""
    floods = world.rng.sample(FLOODS, 2)
    began = world.clock.now
    names = [new_name(world) for _ in floods]
    steps = _steps_done(world)

    async def run_all(client: Client) -> None:
        await asyncio.gather(*(each(client, name) for each, name in zip(floods, names, strict=True)))

    load = " and ".join(each.__name__.strip("_") for each in floods)
    world.note(f"floods of {load}")
    visitor = start_client(world, run_all)
    try:
        world.wait_until("all work is served", lambda: _steps_done(world) > steps + 20, load)
        require_progress(world, f"floods of {load}", timers_are_late=_timers in floods)
        world.wait_until("all work is served", lambda: visitor.main and visitor.main.done(), load)
        assert visitor.main is not None
        limit = 2.0 + 2 * len(floods) * FLOOD * (WORK_SECONDS + world.commit_seconds / 20)
        if (error := visitor.main.exception()) is not None or world.clock.now - began > limit:
            world.fail("a flood is served", f"{load}: {error!r} after {world.clock.now - began:.1f} s")
    finally:
        world.spare.leave()
    if world.rng.random() < 0.4:
        _stop_reading(world)


def _steps_done(world: World) -> int:
    return world.counts["flood: messages"] + world.counts["flood: queries"]


def _stop_reading(world: World) -> None:
    """Freeze a client that awaits large replies. It must neither delay others nor fill the leader's memory."""
    steps = _steps_done(world)
    asked = 60

    async def ask(client: Client) -> None:
        await client.wait_ready()
        await asyncio.gather(
            *(client.ref("crowd").ask(Report(0, LARGE_BYTES), timeout=None) for _ in range(asked))
        )

    visitor = start_client(world, ask)
    try:
        world.wait_until("all work is served", lambda: _steps_done(world) > steps, "large answers")
        visitor.pause(LIVENESS_SECONDS)
        require_progress(world, "a client that does not read")
        world.wait(0.5)
        if (answered := _steps_done(world) - steps) > asked / 2:
            world.fail(
                "a client that does not read is throttled", f"{answered} of its {asked} queries have run"
            )
    finally:
        world.spare.leave()


# --------------------------------------------------------------------------------------------------- full disks


def full_disks(world: World) -> None:
    """Fill all disks. Timers, new sessions, leases and deletions must keep working until space is freed."""
    world.slow_until = world.loses_sessions_until = math.inf
    world.bank.timers_may_wait = True
    filler = new_name(world)
    alarms = new_name(world)
    for host in world.members:
        world.retry_on("a member takes a snapshot", host, lambda node: node.started.create_snapshot())
    delays = [float(each) for each in range(1, 2 * int(LIVENESS_SECONDS))]
    run_client(
        world, "a healthy cluster serves", lambda client: client.ref(alarms).ask(["after", delays, ["add"]])
    )
    used = max(CAPACITY - host.disk.files.space(DIRECTORY)[0] for host in world.members)
    others = DISK_BYTES - MARGIN_BYTES - FREE_BYTES - 2 * used  # the reserve is as large as the files
    taken = dict.fromkeys(world.members, others)

    def space(host: Host, measure: Callable[[Path], tuple[int, int]], path: Path) -> tuple[int, int]:
        free, total = measure(path)
        return max(0, free - taken.get(host, 0)), total

    for host in world.members:
        host.disk.capacity = DISK_BYTES
        wrap(host.disk.files, "space", partial(space, host))
    world.wait(2.0)  # until every member has measured its disk and reported to the leader
    rows = run_client(world, "full disks refuse growth", partial(_fill, name=filler))
    if has_no_margin := world.rng.random() < 0.3:
        world.note("the other program takes the margin, too")
        for host in world.members:
            taken[host] += MARGIN_BYTES + ROW_BYTES
        world.wait(2.0)
    elif world.plan.size > 1 and (leader := world.leader) is not None and world.rng.random() < 0.5:
        world.note("the other program takes the margin of the leader")
        for host in world.members:
            taken[host] += MARGIN_BYTES + ROW_BYTES if host is leader else 4 * ROW_BYTES
        world.wait(3.0)

    async def go_on(client: Client) -> None:
        before = await client.ref(alarms).ask(Count())
        async with client.lease("visit", duration=LEASE_SECONDS, timeout=5.0):
            await asyncio.sleep(4.0)
        if (fired := await client.ref(alarms).ask(Count()) - before) < 2 and not has_no_margin:
            world.violate("timers expire on full disks", f"{fired} have fired in 4 s; expected one a second")
        if (found := await client.ref(filler).ask(Count())) != rows:
            world.violate("full disks lose nothing", f"{found} rows are stored; expected {rows}")
        await client.ref(filler).ask(["clear"])
        await client.ref(alarms).ask(["stop"])

    run_client(world, "a new client can delete on full disks", go_on)
    _wait_for_free_space(world, filler)
    taken.clear()
    for host in world.members:
        host.disk.capacity = CAPACITY
    world.wait(2.0)


async def _fill(client: Client, name: str) -> int:
    """Add large and then small rows until compaction frees no more space, and return the number of rows."""
    rows = 0
    for size in (ROW_BYTES, ROW_BYTES // 10):
        refusals = 0
        while refusals < 3:
            try:
                rows = await client.ref(name).ask(["put", rows, size], timeout=10.0)
            except DiskFullError:
                refusals += 1
                await asyncio.sleep(0.7)
    return rows


def _wait_for_free_space(world: World, name: str) -> None:
    async def write(node: Node) -> None:
        await node.caller.ref(name).ask(["put", 0, ROW_BYTES])
        await node.caller.ref(name).ask(["stop"])

    deadline = world.clock.now + SNAPSHOT_SECONDS + 5.0
    while (failure := world.try_on(world.clients[0], write)) is not None:
        if world.clock.now > deadline:
            world.fail("the cluster recovers after a deletion", failure)
        world.wait(1.0)


# ------------------------------------------------------------------------------------------------------- leases


def frozen_holder(world: World) -> None:
    """Freeze a lease holder whose clock is slow. Another node must get the lease promptly, but not early.

    Sometimes all members restart in between, so that the new leader knows the lease only from a snapshot.
    """
    name = f"orphan-{world.rng.getrandbits(32)}"
    leases = list[Lease]()

    async def hold(client: Client) -> None:
        async with client.lease(name, duration=LEASE_SECONDS) as lease:
            leases.append(lease)
            await asyncio.sleep(LIVENESS_SECONDS)

    async def take(node: Node) -> None:
        async with node.caller.lease(name, duration=LEASE_SECONDS, timeout=1.25 * LEASE_SECONDS + slack):
            if leases[0].is_held:
                world.violate("a lease has one holder", f"{node.name} got {name}, which is still held")

    world.spare.clock_rate = 0.82
    visitor = start_client(world, hold)
    slack = STEP_SECONDS + 2 * STEP_COMMITS * world.commit_seconds
    try:
        world.wait_until("a lease is granted", lambda: leases, name)
        world.wait(world.rng.uniform(0, LEASE_SECONDS))
        visitor.pause(LIVENESS_SECONDS)
        if world.plan.has_disks and world.rng.random() < 0.5:
            world.healthy_since = math.inf
            slack = 10.0
            world.wait(2 * STEP_COMMITS * world.commit_seconds)  # until its last renewal is applied
            for host in world.members:
                world.try_on(host, lambda node: node.started.create_snapshot())
            world.take_down(world.members)
            world.bring_up()
        if (failure := world.try_on(world.clients[-1], take)) is not None:
            world.fail("a frozen holder's lease expires", failure)
    finally:
        world.spare.leave()
        world.spare.clock_rate = 1.0

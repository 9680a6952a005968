"""The scheduler starves no kind of work and no source, and keeps the event loop responsive."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from casty import Client, StorageError
from casty.replicated.scheduling.scheduler import (
    SLICE_SECONDS,
    SLICE_STEPS,
    TURN_SECONDS,
    TURN_STEPS,
    Kind,
    Scheduler,
    SliceObserver,
)
from casty.testing import Cluster
from tests.client.inside import client_parts
from tests.replicated.inside import host_of, now
from tests.replicated.scripts import ADD, COUNT, NOTES, Context, Scripted, do, note
from tests.support import logged, seeds


class Bench(SliceObserver):
    """A scheduler on a fake event loop that the test drives. Each step takes `step_seconds`."""

    def __init__(self, step_seconds: float) -> None:
        self.slices: list[list[tuple[Kind, int]]] = []
        self.step_seconds = step_seconds
        self._time = 0.0
        self._due: list[Callable[[], None]] = []
        loop = SimpleNamespace(time=lambda: self._time, call_soon=self._due.append)
        self.scheduler = Scheduler(cast("Any", SimpleNamespace(loop=loop)))
        self.scheduler.subscribe(self)

    def slice_begins(self) -> None:
        self.slices.append([])

    def add(self, kind: Kind, number: int, steps: int) -> None:
        done = count(1)

        def step() -> bool:
            self._time += self.step_seconds
            self.slices[-1].append((kind, number))
            return next(done) < steps

        self.scheduler.add(kind, step)

    def run(self) -> list[tuple[Kind, int]]:
        """Run the loop until it is idle, and return all steps so far."""
        while self._due:
            (run_slice,) = self._due
            self._due.clear()
            run_slice()
        return [step for steps in self.slices for step in steps]


@seeds(5)
@pytest.mark.parametrize("step_seconds", [0, 0.0001, 0.004])
def test_scheduler_shares_turns_equally_among_work_kinds_and_sources(seed: int, step_seconds: float) -> None:
    """[ACTOR-71], REPLICA-15: Until the first source runs out of work, no source is more than two
    turns ahead.
    """
    random, bench = Random(seed), Bench(step_seconds)
    sources = {kind: random.choice((2, 3, 10)) for kind in random.sample(list(Kind), 3)}
    for kind, size in sources.items():
        for number in range(size):
            bench.add(kind, number, 1000)
    steps = bench.run()
    assert set(Counter(steps).values()) == {1000}
    early = steps[:5000]
    shares = [list(Counter(kind for kind, _ in early).values())]
    for kind, size in sources.items():
        shares.append([early.count((kind, number)) for number in range(size)])
    assert len(shares[0]) == len(sources)
    assert all(max(share) - min(share) <= 2 * TURN_STEPS for share in shares)
    longest = max(map(len, bench.slices))
    assert longest < SLICE_STEPS + TURN_STEPS
    assert (longest - 1) * step_seconds < 1.2 * SLICE_SECONDS


def time_used(step_seconds: float, connections: dict[str, int], *, slow: int) -> list[float]:
    """Keep each identity's connections busy for 20 seconds, and return the fraction of the time that each used.

    The steps of the first `slow` connections take `step_seconds`, and those of the others half a turn.
    """
    clock = 0.0
    due: list[Callable[[], None]] = []
    loop = SimpleNamespace(time=lambda: clock, call_soon=due.append, call_at=lambda *_: Mock())
    scheduler = Scheduler(cast("Any", SimpleNamespace(loop=loop)))
    identities = list(Counter(connections).elements())
    used = [0.0] * len(identities)

    def step(number: int) -> bool:
        nonlocal clock
        seconds = step_seconds if number < slow else TURN_SECONDS / 2
        clock += seconds
        used[number] += seconds
        return True

    for number, identity in enumerate(identities):
        scheduler.add(Kind.CLIENTS, partial(step, number), identity)
    while clock < 20:
        due.pop()()
    return [seconds / clock for seconds in used]


@pytest.mark.parametrize("step_seconds", [0.0005, 0.004, 0.09, 0.2])
def test_neither_connections_nor_slow_requests_gain_an_identity_more_time(step_seconds: float) -> None:
    """[ACTOR-71], REPLICA-15."""
    *greedy, other = time_used(step_seconds, {"greedy": 30, "other": 1}, slow=30)
    assert other > 0.45
    assert min(greedy) > 0.4 * max(greedy)


def test_one_blocking_connection_leaves_half_of_the_time_to_the_rest_of_its_identity() -> None:
    """[ACTOR-85], REPLICA-15."""
    _, neighbor = time_used(0.2, {"web": 2}, slow=1)
    assert neighbor > 0.45


def test_a_pause_ends_the_present_turn_and_loses_no_work() -> None:
    """REPLICA-15: The limit on batches in flight relies on pausing the scheduler."""
    bench, done = Bench(0), count(1)

    def step() -> bool:
        bench.slices[-1].append((Kind.CLIENTS, 0))
        bench.scheduler.pause([Kind.CLIENTS])
        return next(done) < 2

    bench.scheduler.add(Kind.CLIENTS, step)
    bench.add(Kind.QUERIES, 0, 1)
    assert bench.run() == [(Kind.CLIENTS, 0), (Kind.QUERIES, 0)]
    bench.add(Kind.CLIENTS, 1, 1)
    assert len(bench.run()) == 2
    for _ in range(2):
        bench.scheduler.resume([Kind.CLIENTS])
        bench.run()
    assert bench.run()[2:] == [(Kind.CLIENTS, 0), (Kind.CLIENTS, 1)]


@pytest.mark.extended
async def test_scheduler_continues_after_a_step_raises(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """The exception is logged as a bug in Casty, and the other steps still run."""
    scheduler = Scheduler(client_parts(client))
    scheduler.add(Kind.TIMERS, lambda: 1 // 0 > 0)
    assert await scheduler.run(Kind.TIMERS, lambda: 7) == 7
    assert logged(caplog)[-1] == "a scheduler step for timers failed; this is a bug in Casty, please report it"


@pytest.mark.slow
async def test_busy_clients_delay_no_timer_and_no_sent_message(cluster: Cluster, client: Client) -> None:
    """[ACTOR-71], REPLICA-15: The load of 2,000 asks a second keeps several batches in flight at all times."""
    stamp = do(lambda self, ctx: self.notes.append(ctx.time))

    async def start(self: Scripted, ctx: Context) -> None:
        self.notes.append(ctx.time)
        await ctx.self_ref.send(stamp)
        ctx.send_after(0.05, stamp)

    async with AsyncExitStack() as stack:
        busy = [(await stack.enter_async_context(cluster.connect())).ref("it/busy", Scripted) for _ in range(8)]
        await asyncio.gather(*(ref.ask(ADD) for ref in busy))
        for number in range(800):
            await busy[number % 8].send(ADD)
            if number == 50:
                await client.ref("it", Scripted).send(do(start))
            await asyncio.sleep(0.0005)
    began, sent, fired = await client.ref("it", Scripted).ask(NOTES)
    assert sent - began < 0.05
    assert 0.049 < fired - began < 0.1


@pytest.mark.slow
async def test_endless_timers_and_sent_messages_starve_no_client(client: Client) -> None:
    """[ACTOR-71], REPLICA-15: Even a client of the same actor is served."""
    ref = client.ref("it", Scripted)
    tick: Any = do(lambda self, ctx: self.notes or ctx.send_after(0, tick).is_done)
    send: Any = do(lambda self, ctx: self.notes or ctx.self_ref.send(send))
    await asyncio.gather(ref.ask(tick), ref.ask(send))
    began = now()
    assert (await ref.ask(ADD), await ref.ask(COUNT)) == (1, 1)
    await ref.ask(note("enough"))
    assert now() - began < 0.2


@pytest.mark.extended
async def test_a_client_with_slow_messages_leaves_half_of_the_time(cluster: Cluster, client: Client) -> None:
    """[ACTOR-85] Without competition, the slow client gets nearly all of the leader's time."""
    leader = cluster.computers.programs[host_of(cluster, await cluster.leader())].process.loop
    slow = do(lambda self, ctx: leader.work(0.4))
    began = now()
    await asyncio.gather(*[client.ref("it/slow").ask(slow, timeout=60) for _ in range(10)])
    assert now() - began < 4.5
    async with cluster.connect(name="other") as other:
        flood = asyncio.gather(*[client.ref("it/slow").ask(slow, timeout=60) for _ in range(10)])
        while not flood.done():
            await other.ref("it/fast").ask(ADD)
        assert await other.ref("it/fast").ask(COUNT) > 200


def test_all_slice_observers_are_notified_even_if_one_raises_storage_error() -> None:
    ended: list[SliceObserver] = []

    class Reader(SliceObserver):
        def slice_ends(self) -> None:
            ended.append(self)
            raise StorageError("corrupt")

    bench = Bench(0)
    readers = [Reader(), Reader()]
    for reader in readers:
        bench.scheduler.subscribe(reader)
    bench.add(Kind.QUERIES, 0, 1)
    bench.run()
    assert ended == readers

"""[ACTOR-93]: each failure of a replicated actor is counted once and has one span, whatever its cause."""

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from casty import ApplicationError, CastyError, Client, DistributedActorSystem, Job, JobContext
from casty.cli.admin.status import fetch_report, format_report
from casty.metrics import Collector
from casty.otel import Spans
from casty.replicated.leader import client_writes
from casty.testing import Cluster
from tests.cli.events import casty
from tests.monitoring.scraping import scrape
from tests.replicated.execution.test_transactions import Secret
from tests.replicated.leader.test_admission import fill
from tests.replicated.scripts import ADD, COUNT, Context, Scripted, do, read
from tests.test_otel import Traces

pytestmark = pytest.mark.extended

IT = "tests.replicated.scripts.Scripted"


class RefusedError(ApplicationError):
    pass


@dataclass(frozen=True)
class Ship(Job[None]):
    pass


@dataclass(frozen=True)
class Unknown:
    """A message type that is not registered on the members."""


def divide(self: Scripted, ctx: Context) -> float:
    return 1 / 0


def refuse(self: Scripted, ctx: Context) -> None:
    raise RefusedError


async def ask_and_catch(self: Scripted, ctx: Context) -> None:
    with suppress(CastyError):
        await ctx.ref("it/other").ask(FAIL)


FAIL = do(divide)
FAILING_QUERY = read(divide)
REFUSE = do(refuse)


class Watched:
    """A cluster with a metrics collector on each node and a recorder for its spans."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.traces = Traces()
        self.actor: Any = Scripted
        self.collectors: dict[object, Collector] = {}
        self.client: Client
        self.system: DistributedActorSystem

    def setup(self, system: DistributedActorSystem) -> None:
        system.replicate("it", self.actor, changes=True)
        self.collectors[system.node_id] = Collector(system)

    async def ask(self, message: object, address: str = "it/1", **options: Any) -> None:
        ref: Any = self.client.ref(address, Scripted)
        with suppress(CastyError, RefusedError):
            await ref.ask(message, **options)

    async def deploy(self, actor: type[Scripted]) -> None:
        self.actor = actor
        for node in list(self.cluster.systems):
            await self.cluster.restart(node)
        await self.cluster.leader()

    async def counts(self, metric: str) -> Counter[str]:
        """Return the metric's values summed over all nodes, keyed by label values."""

        async def here(system: DistributedActorSystem) -> dict[str, float]:
            return scrape(self.collectors[system.node_id])

        total = Counter[str]()
        for node in self.cluster.systems:
            for name, value in (await self.cluster.run_on(node, here)).items():
                if name.partition(" ")[0] == metric:
                    total[name.partition(" ")[2]] += int(value)
        return total

    async def overdue(self) -> int:
        return (await self.counts("timer_overdue_seconds")).total()


@pytest.fixture
async def watched(cluster: Cluster) -> AsyncIterator[Watched]:
    watched = Watched(cluster)
    watched.system = await cluster.start(
        3, watched.setup, interceptor=watched.traces.spans, max_frame_size=1 << 17, accept_unreadable=True
    )
    async with cluster.connect(interceptor=watched.traces.spans) as watched.client:
        watched.client.register_type(Unknown, "shop:NotOnMembers")
        await watched.ask(ADD, idempotency_key="first")
        yield watched


class Renamed(Scripted):
    """A later version of `Scripted` that has the same metric label but cannot read its stored state."""

    __module__ = Scripted.__module__
    __qualname__ = Scripted.__qualname__

    def __init__(self) -> None:
        self.other = 0


async def unreadable_state(watched: Watched) -> None:
    await watched.deploy(Renamed)
    await watched.ask(COUNT)


async def full_outbox(watched: Watched) -> None:
    operator = watched.system.ref("$replicas", node=await watched.cluster.leader())
    await operator.ask({"op": "pause", "name": "it"})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(client_writes, "OUTBOX_MAX", 1)
        for _ in range(2):
            await watched.ask(do(lambda self, ctx: ctx.ref("it/2").send(ADD)))


async def failed_job(watched: Watched) -> None:
    async def ship(job: Ship, ctx: JobContext) -> None:
        raise RefusedError

    watched.cluster.worker(Ship, ship)
    await watched.ask(do(lambda self, ctx: setattr(self, "value", ctx.enqueue(Ship()))))


async def failed_change(watched: Watched) -> None:
    with suppress(CastyError):
        async with aclosing(watched.client.changes("it", FAILING_QUERY)) as changes:
            await anext(changes)


def grow(self: Scripted, ctx: Context) -> None:
    self.rows.update({number: bytes(50_000) for number in range(3)})


GROW = do(grow)

CASES: dict[str, tuple[Callable[[Watched], Awaitable[None]], str]] = {
    "message": (lambda it: it.ask(FAIL), f"{IT} exception"),
    "query": (lambda it: it.ask(FAILING_QUERY), f"{IT} exception"),
    "change": (failed_change, f"{IT} exception"),
    "inner ask": (lambda it: it.ask(do(ask_and_catch)), f"{IT} exception"),
    "timer": (
        lambda it: it.ask(do(lambda self, ctx: setattr(self, "value", ctx.send_after(1, FAIL)))),
        f"{IT} exception",
    ),
    "refused send": (lambda it: it.ask(do(lambda self, ctx: ctx.ref("it/2").send(REFUSE))), f"{IT} exception"),
    "large send": (lambda it: it.ask(do(lambda self, ctx: ctx.ref("it/2").send(GROW))), f"{IT} too_large"),
    "job": (failed_job, f"{IT} exception"),
    "state": (unreadable_state, f"{IT} unreadable_state"),
    "unreadable": (lambda it: it.ask(Unknown()), f"{IT} unreadable_message"),
    "internal": (lambda it: it.ask(Secret(ADD.script)), f"{IT} not_permitted"),
    "unhandled": (lambda it: it.ask("text"), f"{IT} unhandled_message"),
    "name": (lambda it: it.ask(ADD, "chosen-by-a-client/1"), " unknown_name"),
    "large": (lambda it: it.ask(GROW), f"{IT} too_large"),
    "outbox": (full_outbox, f"{IT} overloaded"),
    "key": (lambda it: it.ask(FAIL, idempotency_key="first"), f"{IT} key_reused"),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.usefixtures("failing_actors")
async def test_a_failure_counts_once_and_continues_its_trace(case: str, watched: Watched) -> None:
    """[ACTOR-93]."""
    cause, labels = CASES[case]
    await watched.ask(REFUSE)  # an ApplicationError does not count as a failure
    with watched.traces.span("request") as request:
        await cause(watched)
    await asyncio.sleep(5)
    is_declared = labels.startswith(IT)
    assert await watched.counts("replicated_failures_total") == {labels: 1}
    assert await watched.counts("actor_failures_total") == {IT: is_declared}
    span = watched.traces.named("fail it/{key}" if is_declared else "fail")
    assert not span.status.is_ok
    assert span.context is not None
    is_continued = span.context.trace_id == request.get_span_context().trace_id
    assert is_continued == (case != "change"), "only a reader of changes sends no trace"


@pytest.mark.slow
async def test_failure_metric_counts_disk_full_as_a_cause(watched: Watched) -> None:
    await fill(watched.cluster, watched.client)
    assert set(await watched.counts("replicated_failures_total")) == {f"{IT} disk_full"}


async def test_tracer_exception_does_not_lose_the_response(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Spans, "failed", None)
    with pytest.raises(CastyError, match="ZeroDivisionError"):
        await watched.client.ref("it/1", Scripted).ask(FAIL)


async def test_blocked_timer_counts_as_overdue_rather_than_failed(watched: Watched) -> None:
    """[ACTOR-93], REPLICA-12: The metric follows the oldest blocked timer, and changes when that is dropped
    or the actor is fixed.
    """
    await watched.ask(do(lambda self, ctx: [ctx.send_after(each, ADD) for each in (200, 100, 9000)] and None))
    began = watched.cluster.now
    await watched.deploy(Renamed)
    assert await watched.overdue() == 0
    await asyncio.sleep(400 - (watched.cluster.now - began).total_seconds())
    assert await watched.overdue() == pytest.approx(300, abs=2)
    assert "A timer is 5 min overdue. It needs attention" in format_report(
        await fetch_report(watched.system), ""
    )
    oldest, _ = json.loads(await casty(watched.system, "casty actors outbox --json"))["channels"]
    await casty(watched.system, f"casty actors outbox --drop {oldest['id']}")
    await asyncio.sleep(2)
    assert await watched.overdue() == pytest.approx(203, abs=3)
    await watched.deploy(Scripted)
    await asyncio.sleep(2)
    assert (await watched.overdue(), await watched.counts("replicated_failures_total")) == (0, {})


async def test_paused_timer_is_not_reported_as_overdue(watched: Watched) -> None:
    """REPAIR-2: Pausing has its own alert.

    Some timers are overdue before the pause, and others fall due during it.
    """
    await watched.ask(
        do(lambda self, ctx: [ctx.send_after(60 + 2 * each, ADD) for each in range(100)] and None)
    )
    await watched.deploy(Renamed)
    await asyncio.sleep(120)
    assert await watched.overdue() >= 60
    await casty(watched.system, "casty actors pause it")
    for _ in range(10):
        await asyncio.sleep(17)
        assert await watched.overdue() == 0
    await casty(watched.system, "casty actors resume it")
    await asyncio.sleep(2)
    assert await watched.overdue() >= 230

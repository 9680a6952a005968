"""`casty.otel` with the real SDK (docs/operations/monitor.md)."""

import asyncio
import importlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from casty import (
    Actor,
    ActorFailedError,
    ActorSystem,
    Context,
    DistributedActorSystem,
    Done,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
)
from casty.otel import Spans
from casty.testing import Cluster
from tests.project.documents import blocks, namespace
from tests.replicated.inside import store_of
from tests.sharding.rooms import Journal, Note, Room
from tests.support import DOCS


class Traces:
    def __init__(self) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.spans = Spans(self.provider)
        self.span = self.provider.get_tracer("test").start_as_current_span

    def all_named(self, name: str) -> list[ReadableSpan]:
        return [span for span in self._exporter.get_finished_spans() if span.name == name]

    def named(self, name: str) -> ReadableSpan:
        (span,) = self.all_named(name)
        return span

    def paths(self) -> list[str]:
        """Return one string for each leaf span: the span names from the root of its trace, joined by " > "."""
        spans = {(s.context.trace_id, s.context.span_id): s for s in self._exporter.get_finished_spans()}
        parents = {key: (key[0], span.parent.span_id) for key, span in spans.items() if span.parent}

        def path(key: tuple[int, int]) -> str:
            return (f"{path(parents[key])} > " if key in parents else "") + spans[key].name

        return sorted(path(key) for key in spans.keys() - parents.values())


@pytest.fixture
def traces(caplog: pytest.LogCaptureFixture) -> Iterator[Traces]:
    yield Traces()
    assert [record for record in caplog.get_records("call") if record.name.startswith("opentelemetry")] == []


@dataclass(frozen=True)
class Pay(Request[None]):
    other: str = ""
    """The address of another account, which is first queried and then sent a `Pay` that enqueues a job."""


@dataclass(frozen=True)
class Count(Query[int]):
    pass


@dataclass(frozen=True)
class Receipt(Job[None]):
    pass


type Message = Pay | Count | Done[Receipt]


class Account(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Count():
                ctx.reply(self.count)
            case Pay(""):
                self.count += 1
                ctx.enqueue(Receipt())
            case Pay(other):
                self.count += 1
                await ctx.ref(other, Account).ask(Count())
                await ctx.ref(other, Account).send(Pay())
            case Done():
                pass


class Mail(Actor[str]):
    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg == "fail":
            raise KeyError(msg)
        ctx.reply(baggage.get_baggage("tenant"))


def setup(system: DistributedActorSystem) -> None:
    system.replicate("account", Account)


async def spawn_mail(system: DistributedActorSystem) -> None:
    await system.spawn(Mail, name="mail")


async def print_receipt(job: Receipt, ctx: JobContext) -> None:
    if ctx.actor == "account/flaky" and ctx.attempt == 1:
        raise OSError("no paper")


async def work(system: DistributedActorSystem) -> None:
    system.worker(Receipt, print_receipt)


def payment(start: str) -> list[str]:
    """Return the trace paths expected for one payment, where `start` is the path of the send or ask that
    began it.

    There is one path each for the nested ask, the `Receipt` job, and the job's `Done` message.
    """
    process = "process account/{key}"
    first = f"{start} account/{{key}} > {process}"
    enqueue = f"{first} > {process} > enqueue Receipt"
    return [
        f"{first} > ask account/{{key}} > {process}",
        f"{enqueue} > process Receipt",
        f"{enqueue} > {process}",
    ]


@pytest.mark.extended
@pytest.mark.parametrize("caller", ["leader", "follower", "client"])
@pytest.mark.slow_except("client")
async def test_one_trace_covers_all_asks_sends_and_jobs_of_a_request(
    cluster: Cluster, traces: Traces, caller: str
) -> None:
    """Each step has one span, although three members apply it and one replays it."""
    await cluster.start(3, setup, interceptor=traces.spans)
    leader = await cluster.leader()
    follower, host = sorted(cluster.systems.keys() - {leader})
    await cluster.run_on(host, spawn_mail)
    await cluster.run_on(host, work)

    async def request(system: Any) -> None:
        account = system.ref("account/1", Account)
        async with system.lease("no span"):
            token = context.attach(baggage.set_baggage("tenant", "ann"))
            with traces.span("request"):
                if caller != "client":
                    mail = await system.lookup("mail")
                    assert await mail.ask("hello") == "ann"
                    await mail.send("hello")
                await account.ask(Pay("account/2"))
                await account.send(Pay("account/2"))
                assert await account.ask(Count()) == 2
            context.detach(token)

    if caller == "client":
        async with cluster.connect(interceptor=traces.spans) as client:
            await request(client)
    else:
        await cluster.run_on(leader if caller == "leader" else follower, request)
    await asyncio.sleep(2)
    await cluster.restart(follower)
    expected = [
        "request > ask account/{key} > process account/{key}",
        *payment("request > ask"),
        *payment("request > send"),
    ]
    if caller != "client":
        expected += ["request > ask mail > process mail", "request > send mail > process mail"]
    assert traces.paths() == sorted(expected)


async def test_a_trace_passes_through_a_leader_that_relays_a_call(cluster: Cluster, traces: Traces) -> None:
    """[ACTOR-132] The leader has no interceptor, and adds no span."""
    await cluster.start(1)
    await cluster.add_node(Journal().host, interceptor=traces.spans)
    async with cluster.connect(interceptor=traces.spans) as client:
        await client.ref("room/1", Room).send(Note(1))
        await client.ref("room/1", Room).ask(Note(2))
    assert traces.paths() == ["ask room/{key} > process", "send room/{key} > process"]


@pytest.mark.extended
async def test_each_job_attempt_continues_the_trace_under_the_next_leader(
    cluster: Cluster, traces: Traces
) -> None:
    await cluster.start(3, setup, interceptor=traces.spans)
    async with cluster.connect(interceptor=traces.spans) as client:
        await client.ref("account/1", Account).ask(Pay("account/flaky"))
    await asyncio.sleep(2)
    await cluster.kill(await cluster.leader())
    async with cluster.connect(interceptor=traces.spans) as client:
        with traces.span("start"):
            client.worker(Receipt, print_receipt)
        await asyncio.sleep(30)
    _, attempt, _ = paths = payment("ask")
    assert traces.paths() == sorted([*paths, attempt, "start"])
    first, second = traces.all_named("process Receipt")
    assert (first.status.is_ok, second.status.is_ok) == (False, True)
    assert (second.attributes or {})["messaging.destination.name"] == "account/flaky"


@pytest.mark.extended
async def test_members_with_and_without_tracing_have_identical_state(cluster: Cluster, traces: Traces) -> None:
    """A member without `Spans` stores the trace contexts of jobs too, so all replicas stay identical."""
    await cluster.start(3, setup, interceptor=traces.spans)
    async with cluster.connect(interceptor=traces.spans) as client:
        account = client.ref("account/1", Account)
        await account.ask(Pay())
        del cluster.computers._options["interceptor"]  # for the next starts
        for name in ("n1", "n2", "n3"):
            await cluster.restart(name)
            await account.ask(Pay())
            await asyncio.sleep(1)
            stores = [store_of(each) for each in cluster.systems.values()]
            first, second, third = (list(store.data.items(b"", b"\xff")) for store in stores)
            assert first == second == third
            assert any(b"traceparent" in value for _, value in first)
        assert await account.ask(Count()) == 4
    assert "ask account/{key}" in traces.paths()
    assert "ask account/{key} > process account/{key} > enqueue Receipt" in traces.paths()


def test_a_call_may_be_destroyed_in_another_context(traces: Traces) -> None:
    """A traced call can be closed from another context, as when a task of a closed loop is garbage
    collected.
    """

    async def call() -> None:
        with traces.spans("ask", Mock(address="mail", node_id=None), "hello"):
            await asyncio.sleep(0)

    begun = call()
    copy_context().run(begun.send, None)
    begun.close()
    assert traces.paths() == []


@pytest.mark.parametrize("sent", [7, {"traceparent": 7, 7: ""}, {"traceparent": "00-wrong", "baggage": [1]}])
async def test_message_with_a_malformed_trace_context_is_still_delivered(
    cluster: Cluster, traces: Traces, sent: object
) -> None:
    await cluster.start(1, setup, interceptor=traces.spans)
    variable = ContextVar[object]("opentelemetry")
    variable.set(sent)
    async with cluster.connect(context=[variable]) as client:
        assert await client.ref("account/1", Account).ask(Count()) == 0
    assert traces.paths() == ["process account/{key}"]


async def test_spans_follow_the_conventions_for_messaging(traces: Traces) -> None:
    async with ActorSystem(interceptor=traces.spans) as system:
        await (await system.spawn(Mail)).send("hello")
        with pytest.raises(ActorFailedError):
            await (await system.spawn(Mail, name="mail/7")).ask("fail")
    assert traces.paths() == ["ask mail/{key} > process mail/{key}", "send > process"]
    asked = traces.named("ask mail/{key}")
    processed = traces.named("process mail/{key}")
    assert (asked.kind, processed.kind) == (trace.SpanKind.PRODUCER, trace.SpanKind.CONSUMER)
    assert asked.status.status_code is processed.status.status_code is trace.StatusCode.ERROR
    assert [event.name for event in processed.events] == ["exception"]
    assert processed.attributes == {
        "messaging.system": "casty",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "mail/7",
        "messaging.destination.template": "mail/{key}",
        "casty.message.type": "str",
        "error.type": "KeyError",
    }
    sent = traces.named("send").attributes or {}
    assert (sent["messaging.operation.type"], sent["messaging.destination.anonymous"]) == ("send", True)


async def test_a_timer_does_not_join_the_trace_of_the_spawner(traces: Traces) -> None:
    fired = asyncio.Event()

    class Clock(Actor[str]):
        async def on_start(self) -> None:
            self.context.send_after(0, "tick")

        async def receive(self, msg: str, ctx: Context[str]) -> None:
            with traces.span("own"):
                fired.set()

    async with ActorSystem(interceptor=traces.spans) as system:
        with traces.span("start"):
            await system.spawn(Clock, name="clock")
        await fired.wait()
    assert traces.paths() == ["process clock > own", "start"]


async def test_tracing_guide_example_uses_the_global_tracer_provider(
    traces: Traces, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: traces.provider)
    page = blocks((DOCS / "operations" / "monitor.md").read_text(encoding="utf-8"))
    assert page.keys() == {"context", "spans"}  # test_pages.py finds the test of the other
    async with namespace(page["spans"][0])["create_system"]() as system:
        await (await system.spawn(Mail, name="mail")).ask("hello")
    assert traces.paths() == ["ask mail > process mail"]


def test_missing_opentelemetry_error_names_the_extra_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "casty.otel")
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(ModuleNotFoundError, match="pip install opentelemetry-api"):
        importlib.import_module("casty.otel")

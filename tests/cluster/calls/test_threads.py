"""In another thread, every call either works or raises RuntimeError with advice and has no effect."""

import asyncio
import contextlib
import threading
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import pytest

import casty
from casty import (
    ActorRef,
    ActorSystem,
    Context,
    DistributedActorSystem,
    Job,
    JobContext,
    JobHandle,
    Mailbox,
    ReplicatedActor,
    ReplicatedContext,
    ReplicatedRef,
    Timer,
)
from casty.types import Lease
from tests.cluster.calls.table import TABLE, Call, calls_on, finish, is_async
from tests.cluster.calls.targets import (
    Counter,
    Echo,
    Get,
    Subscriber,
    Targets,
    client_targets,
    declare,
    intercept_nothing,
    local_targets,
    merged,
    node_targets,
)
from tests.cluster.harness import BOUND, CLUSTER, client, node, until, within

pytestmark = pytest.mark.real_time

ADVICE = ("outside the event loop", "until `receive`", "local ActorSystem", "member=False", "already started")
"""A refusal contains one of these phrases. The first is about threads, and the others apply in any thread."""


def is_exempt(call: Call) -> bool:
    """Return whether this is one of the two calls that ACTOR-34 allows Casty not to check."""
    if call.row.member == "send":
        return call.target_name == "a busy actor"
    return call.row.member == "register_type" and isinstance(call.target, DistributedActorSystem)


@dataclass
class Saved:
    """What the handlers have saved for the test, and the events that they wait for."""

    contexts: dict[str, Context[object]] = field(default_factory=dict[str, Context[object]])
    targets: Targets = field(default_factory=dict[type[Any], dict[str, Any]])
    messages: list[object] = field(default_factory=list[object])
    may_continue: asyncio.Event = field(default_factory=asyncio.Event)


saved = Saved()
"""A replicated actor has no constructor arguments, so the handlers reach the test through this variable."""


class Keeper(Echo):
    """An actor that blocks on "block", and keeps the context of any other string without replying."""

    async def receive(self, msg: object, ctx: Context[object]) -> None:
        if msg == "block":
            await saved.may_continue.wait()
        elif isinstance(msg, str):
            saved.contexts[msg] = ctx
        else:
            saved.messages.append(msg)


class SmallKeeper(Keeper):
    mailbox = Mailbox(1)


@dataclass(frozen=True)
class LongJob(Job[int]):
    pass


async def run_long_job(job: LongJob, ctx: JobContext) -> int:
    saved.targets[JobContext] = {"a running job": ctx}
    await saved.may_continue.wait()
    return 0


class ReplicatedKeeper(ReplicatedActor[object]):
    """A replicated actor that leaks its context and a job's handle, which are valid only in `receive`."""

    async def receive(self, msg: object, ctx: ReplicatedContext[object]) -> None:
        if msg == "keep":
            saved.targets[ReplicatedContext] = {"a replicated actor's context": ctx}
            saved.targets[JobHandle] = {"a job's handle": ctx.enqueue(LongJob())}
        ctx.reply(None)


@dataclass
class Program:
    """A running program with an instance of every class in the table."""

    member: DistributedActorSystem
    targets: Targets
    """The member, the client, and the objects that handlers have saved."""
    other_systems: list[Targets]
    """The local system and the non-member node, each with its own actors."""
    asks: list[asyncio.Task[object]]
    """One ask for each context among the targets, which waits for that context's reply."""


@contextlib.asynccontextmanager
async def running_program() -> AsyncGenerator[Program]:
    """Start two local systems, a member, a non-member node and a client on the test's event loop."""
    vars(saved).update(vars(Saved()))
    member = node(size=1, node_id="n1")
    singleton = declare(member)
    member.distribute("keeper", Keeper)
    member.replicate("replicated keeper", ReplicatedKeeper)
    member.worker(LongJob, run_long_job)
    async with contextlib.AsyncExitStack() as stack:
        local = await stack.enter_async_context(ActorSystem())
        traced = await stack.enter_async_context(ActorSystem(interceptor=intercept_nothing))
        await stack.enter_async_context(member)
        await member.wait_ready(BOUND)
        outsider = await stack.enter_async_context(client(member, node_id="n3", size=1))
        connected = await stack.enter_async_context(casty.connect([member.listen], cluster=CLUSTER))
        lease = await stack.enter_async_context(member.lease("held"))
        stack.callback(saved.may_continue.set)

        await outsider.spawn(Keeper, name="remote")
        refs: dict[str, ActorRef[object]] = {
            "an idle actor": await local.spawn(Keeper),
            "a busy actor": await local.spawn(Keeper),
            "a full mailbox": await local.spawn(SmallKeeper),
            "an intercepted actor": await traced.spawn(Keeper),
            "a client's distributed actor": connected.ref("keeper/2", Keeper),
        }
        for name in ("a busy actor", "a full mailbox", "a full mailbox"):
            await refs[name].send("block")

        asked: dict[str, ActorRef[object]] = {
            "the context of a local ask": await local.spawn(Keeper),
            "the context of a remote ask": await member.lookup("remote", timeout=BOUND),
            "the context of a distributed actor": member.ref("keeper/1", Keeper),
            "the context of a client's ask": refs["a client's distributed actor"],
        }
        asks = [asyncio.create_task(ref.ask(name, timeout=None)) for name, ref in asked.items()]
        for ask in asks:
            stack.callback(ask.cancel)
        await member.ref("replicated keeper/1", ReplicatedKeeper).ask("keep", timeout=BOUND)
        await singleton.ask(1, timeout=BOUND)
        await until(lambda: len(saved.contexts) == len(asks) and JobContext in saved.targets)

        others: Targets = {
            ActorRef: refs,
            ReplicatedRef: {"a client's replicated actor": connected.ref("counter/1", Counter)},
            Context: dict(saved.contexts),
            Timer: {"a timer": saved.contexts["the context of a local ask"].send_every(999, 1)},
            Lease: {"a lease": lease},
        }
        targets = merged(
            client_targets(connected), await node_targets(member, singleton), others, saved.targets
        )
        other_systems = [await local_targets(local), await local_targets(outsider)]
        yield Program(member, targets, other_systems, asks)


def record_unsafe_scheduling(patch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that collects the event loop's methods that other threads call, although they must not.

    asyncio's debug mode would raise for these, but it also turns on checks in Casty that programs lack.
    """
    loop = asyncio.get_running_loop()
    loop_thread = threading.get_ident()
    unsafe: list[str] = []

    def spy_on(name: str) -> None:
        method = getattr(loop, name)

        def spy(*arguments: object, **keywords: object) -> object:
            if threading.get_ident() != loop_thread:
                unsafe.append(name)
            return method(*arguments, **keywords)

        patch.setattr(loop, name, spy)

    spy_on("call_soon")
    spy_on("call_at")
    return unsafe


def outcome_in_this_thread(begin: Callable[[], object]) -> str:
    """Make a call, on a new event loop if it needs one. Return "works", "is refused" or what went wrong."""
    try:
        begun = begin()
        if is_async(begun):
            asyncio.run(within(finish(begun), 2))
    except TimeoutError:
        return "hangs"
    except Exception as error:  # The caller judges it.
        if isinstance(error, (RuntimeError, TypeError)) and any(advice in str(error) for advice in ADVICE):
            return "is refused"
        return f"raises {error!r}"
    return "works"


@pytest.mark.extended
async def test_every_call_from_another_thread_works_or_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-34]: No call hangs or touches the event loop, and the refused ones leave no trace."""
    unsafe = record_unsafe_scheduling(monkeypatch)
    problems: list[str] = []
    async with running_program() as program:
        groups = [program.targets, *program.other_systems]
        assert set(merged(*groups)) == {*TABLE, Subscriber}
        dead_letters = program.member.dead_letter_count
        for call in chain.from_iterable(map(calls_on, groups)):
            if is_exempt(call):
                continue
            outcome = await asyncio.to_thread(outcome_in_this_thread, call.begin)
            if unsafe:
                problems.append(f"{call} calls loop.{unsafe[0]} from the thread")
                unsafe.clear()
            elif outcome != ("works" if call.row.is_thread_safe else "is refused"):
                problems.append(f"{call} {outcome}")
        assert problems == []

        # The thread has replied through each context, and then stopped its actor.
        assert await within(asyncio.gather(*program.asks)) == ["the answer"] * len(program.asks)
        await within(saved.contexts["the context of a local ask"].self_ref.terminated())
        await until(lambda: program.targets[Timer]["a timer"].is_done)

        assert await program.targets[ActorRef]["a local actor"].ask(1) == 1
        assert await program.member.ref("counter/1", Counter).ask(Get(), timeout=BOUND) == 0
        assert await program.member.append_command(1, timeout=BOUND)
        assert program.member.dead_letter_count == dead_letters
    assert saved.messages == []


async def test_an_iterator_from_the_event_loop_is_refused_in_another_thread() -> None:
    """[ACTOR-34]: It is not enough to check the thread when the iterator is created."""
    member = node(size=1)
    declare(member)
    async with member:
        await member.wait_ready(BOUND)
        for iterator in (
            member.events(),
            member.keys("counter"),
            member.changes("counter", Get()),
            member.ref("counter/1", Counter).observe(Get()),
        ):
            assert await asyncio.to_thread(outcome_in_this_thread, iterator.__aiter__) == "is refused"

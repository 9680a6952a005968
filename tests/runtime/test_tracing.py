"""Context propagation between actors, and the interceptor (guarantees.md)."""

import asyncio
import logging
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import Context, ContextVar
from random import Random
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Interceptor, Mailbox, Restart
from casty.actor import Context as ActorContext
from casty.errors import ActorFailedError
from casty.system import ActorSystem
from tests.support import seeds
from tests.support.actors import Recorder, make_busy

request_id: ContextVar[str] = ContextVar("request_id")
tenant: ContextVar[str] = ContextVar("tenant", default="none")


def seen() -> tuple[str, str]:
    return request_id.get("unset"), tenant.get()


class Relay(Actor[str]):
    """An actor that replies with the context variables it sees, or forwards the message to the next actor."""

    def __init__(self, following: ActorRef[str] | None = None) -> None:
        self.following = following
        self.notes: list[tuple[str, tuple[str, str]]] = []

    async def on_start(self) -> None:
        self.notes.append(("on_start", seen()))

    def on_error(self, exc: Exception) -> bool:
        self.notes.append(("on_error", seen()))
        return True

    async def receive(self, msg: str, ctx: ActorContext[str]) -> None:
        self.notes.append((msg, seen()))
        match msg:
            case "notes":
                ctx.reply(self.notes)
            case "fail":
                raise ValueError(msg)
            case "later":
                ctx.send_after(0.0, "timer")
            case _ if self.following is not None:
                await self.following.send(msg)
                ctx.reply(await self.following.ask(msg))
            case _:
                ctx.reply(seen())


def context_with(**values: str) -> Context:
    """Return a context in which only the given variables are set."""
    context = Context()
    for variable in (request_id, tenant):
        if variable.name in values:
            context.run(variable.set, values[variable.name])
    return context


async def ask_with_context(actor: ActorRef[str], msg: str, **values: str) -> Any:
    return await asyncio.create_task(actor.ask(msg), context=context_with(**values))


async def test_context_variables_propagate_through_sends_and_asks() -> None:
    """[ACTOR-48] Each message carries its own values, even through actors that never touch the variables."""
    async with ActorSystem(context=[request_id, tenant]) as system:
        last = await system.spawn(Relay)
        first = await system.spawn(Relay, following=last)
        calls = [ask_with_context(first, "x", request_id=f"r{at}", tenant="t") for at in range(5)]
        assert await asyncio.gather(*calls) == [(f"r{at}", "t") for at in range(5)]
        assert await ask_with_context(first, "x", request_id="r5") == ("r5", "none")
        assert await ask_with_context(first, "x") == ("unset", "none")
        assert {values for msg, values in await last.ask("notes") if msg == "x"} == {
            *((f"r{at}", "t") for at in range(5)),
            ("r5", "none"),
            ("unset", "none"),
        }


async def test_only_the_named_context_variables_propagate() -> None:
    """[ACTOR-15] All other variables keep the values that they had when the actor was spawned."""
    async with ActorSystem(context=[tenant]) as system:
        request_id.set("spawner")
        relay = await system.spawn(Relay)
        assert await ask_with_context(relay, "x", request_id="r1", tenant="t") == ("spawner", "t")


async def test_unset_context_variable_is_not_inherited_from_the_spawner_or_the_previous_message() -> None:
    """[ACTOR-48]"""
    async with ActorSystem(context=[request_id]) as system:
        relay = await asyncio.create_task(system.spawn(Relay), context=context_with(request_id="spawn"))
        assert await ask_with_context(relay, "x") == ("unset", "none")
        await ask_with_context(relay, "x", request_id="before")
        assert await ask_with_context(relay, "x") == ("unset", "none")
        assert (await relay.ask("notes"))[0] == ("on_start", ("spawn", "none"))


async def test_failures_and_timers_keep_the_context_variables_of_the_causing_message(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-48]"""

    class Filter(logging.Filter):
        def filter(self, record: logging.LogRecord) -> bool:
            record.request = request_id.get("unset")
            return True

    caplog.handler.addFilter(mark := Filter())
    try:
        async with ActorSystem(context=[request_id]) as system:
            relay = await system.spawn(Relay)
            await asyncio.create_task(relay.send("later"), context=context_with(request_id="r1"))
            with pytest.raises(ActorFailedError):
                await ask_with_context(relay, "fail", request_id="r2")
            notes: list[Any] = []
            while ("timer", ("r1", "none")) not in notes:
                notes = await relay.ask("notes")
            assert ("on_error", ("r2", "none")) in notes
    finally:
        caplog.handler.removeFilter(mark)
    assert [record.__dict__["request"] for record in caplog.records if record.levelname == "ERROR"] == ["r2"]


class Marking(Actor[Any]):
    """A `Recorder` that also records the request id of each message."""

    mailbox = Mailbox(2)

    def __init__(self) -> None:
        self.recorder = Recorder()

    async def receive(self, msg: Any, ctx: ActorContext[Any]) -> None:
        await self.recorder.receive(f"{msg} in {request_id.get()}" if isinstance(msg, int) else msg, ctx)


class Dropping(Marking):
    mailbox = Mailbox(2, when_full="drop_oldest")


@pytest.mark.parametrize(
    ("kind", "expected"), [(Marking, ["0 in r0", "1 in r1", "3 in r3"]), (Dropping, ["2 in r2", "3 in r3"])]
)
async def test_context_stays_with_its_message_when_others_are_withdrawn_or_dropped(
    kind: type[Marking], expected: list[str]
) -> None:
    """[ACTOR-48] [ACTOR-5] The third sender is canceled, which withdraws its message if it is still waiting."""
    async with ActorSystem(context=[request_id]) as system:
        marking = await system.spawn(kind)
        pause = await make_busy(marking)
        senders = [
            asyncio.create_task(marking.send(at), context=context_with(request_id=f"r{at}")) for at in range(4)
        ]
        await asyncio.sleep(0)
        senders[2].cancel()
        await asyncio.wait([senders[2]])
        pause.go.set()
        await asyncio.wait(senders)
        assert await marking.ask("list") == expected


async def test_a_restarted_actor_still_gets_the_variables() -> None:
    """[ACTOR-48], [ACTOR-46]"""

    class Fragile(Relay):
        supervision = Restart()

        def on_error(self, exc: Exception) -> bool:
            return False

    async with ActorSystem(context=[request_id]) as system:
        relay = await system.spawn(Fragile)
        with pytest.raises(ActorFailedError):
            await ask_with_context(relay, "fail", request_id="r1")
        assert await ask_with_context(relay, "x", request_id="r2") == ("r2", "none")
        assert await ask_with_context(relay, "x") == ("unset", "none")


async def test_non_async_receive_is_reported_when_context_propagation_is_enabled() -> None:
    """[ACTOR-18]"""

    class Sync(Actor[str]):
        def receive(self, msg: str, ctx: ActorContext[str]) -> None:
            pass

    async with ActorSystem(context=[request_id]) as system:
        sync = await system.spawn(Sync)
        with pytest.raises(ActorFailedError, match=r"is not async; write `async def receive\(self"):
            await sync.ask("x")


type Calls = list[tuple[str, str, str]]


def recording_interceptor(calls: Calls) -> Interceptor:
    """Return an interceptor that records each operation, and any exception it raises, in `calls`."""

    @contextmanager
    def interceptor(operation: str, actor: ActorRef[Any], message: object) -> Generator[None]:
        calls.append((operation, str(actor.name), str(message)))
        try:
            yield
        except Exception as error:
            calls.append((operation, str(actor.name), type(error).__name__))
            raise

    return interceptor


async def test_the_interceptor_surrounds_each_send_ask_and_receive() -> None:
    """[ACTOR-49] The interceptor also sees exceptions."""
    calls: Calls = []
    async with ActorSystem(interceptor=recording_interceptor(calls)) as system:
        relay = await system.spawn(Relay, name="relay")
        first = await system.spawn(Relay, name="first", following=relay)
        await first.ask("x")
        operations = [("ask", "first"), ("receive", "first"), ("send", "relay"), ("ask", "relay")]
        received = ("receive", "relay", "x")
        assert calls == [*((*call, "x") for call in operations), received, received]
        calls.clear()
        with pytest.raises(ActorFailedError):
            await relay.ask("fail")
        assert calls == [
            ("ask", "relay", "fail"),
            ("receive", "relay", "fail"),
            ("receive", "relay", "ValueError"),
            ("ask", "relay", "ActorFailedError"),
        ]


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"context": ["request_id"]}, TypeError, "`context` must contain ContextVar objects, not 'request_id'"),
        ({"context": [tenant, ContextVar("tenant")]}, ValueError, "need different names"),
        ({"interceptor": 5}, TypeError, "interceptor"),
    ],
)
def test_a_wrong_context_or_interceptor_is_refused(
    options: dict[str, Any], error: type[Exception], text: str
) -> None:
    """[ACTOR-48], [ACTOR-49]"""
    with pytest.raises(error, match=text):
        ActorSystem(**options)


@seeds(10)
async def test_a_message_has_only_the_values_of_its_sender(seed: int) -> None:
    """[ACTOR-48] Values set earlier by `receive`, a hook, the interceptor or a failed instance never leak."""
    rng = Random(seed)
    own: ContextVar[int] = ContextVar("own", default=0)
    starts: list[tuple[str, str]] = []

    def set_some() -> None:
        if rng.random() < 0.3:
            rng.choice([request_id, tenant]).set("admin")

    @contextmanager
    def interceptor(operation: str, actor: ActorRef[Any], message: object) -> Generator[None]:
        yield
        set_some()

    class Careless(Actor[str]):
        supervision = Restart(times=100, delay=0.0)

        async def on_start(self) -> None:
            starts.append(seen())
            set_some()

        async def on_stop(self) -> None:
            set_some()

        async def on_terminated(self, event: object) -> None:
            set_some()

        def on_error(self, exc: Exception) -> bool:
            set_some()
            return rng.random() < 0.5

        async def receive(self, msg: str, ctx: ActorContext[str]) -> None:
            own.set(own.get() + 1)
            ctx.reply((*seen(), own.get()))
            set_some()
            if msg == "fail":
                raise ValueError(msg)
            if msg == "watch":
                ctx.watch(ended)
            if msg == "wait":
                await asyncio.sleep(0.01)

    async with ActorSystem(context=[request_id, tenant], interceptor=interceptor) as system:
        ended = await system.spawn(Relay)
        await system.stop(ended)
        actor = await asyncio.create_task(system.spawn(Careless), context=context_with(tenant="spawner"))
        calls: list[asyncio.Task[Any]] = []
        expected: list[tuple[str, str, int]] = []
        for number in range(1, 100):
            values = {name: str(number) for name in ("request_id", "tenant") if rng.random() < 0.3}
            msg = rng.choice(["fail", "watch", "wait", "x", "x"])
            calls.append(asyncio.create_task(actor.ask(msg), context=context_with(**values)))
            expected.append((values.get("request_id", "unset"), values.get("tenant", "none"), number))
            if rng.random() < 0.1:
                await asyncio.sleep(1)
        assert await asyncio.gather(*calls) == expected
    assert set(starts) == {("unset", "spawner")}

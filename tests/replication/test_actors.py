"""Replicated actors without a cluster: what a member does with their messages (guarantees.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import msgpack
import pytest

from casty import (
    Actor,
    ActorStartError,
    ActorSystem,
    Context,
    LogPosition,
    Query,
    ReplicatedActor,
    StorageError,
)
from casty.actor import ActorRef
from casty.replication import actors as module
from casty.replication.actors import EntityType
from casty.replication.sessions import Status
from casty.runtime.no_await import WAITS
from casty.wire.types import TypeRegistry
from casty.wire.value_codec import ValueCodec


class Name(ActorRef[Any]):
    """A ref that is only its address."""

    def __init__(self, address: str) -> None:
        self.address = address

    @property
    def node_id(self) -> None:
        return None

    async def send(self, msg: Any) -> None:
        raise NotImplementedError

    async def _ask(self, msg: Any, timeout: float | None) -> Any:
        raise NotImplementedError

    async def terminated(self) -> Any:
        raise NotImplementedError


class Member:
    """The actors of one name on one member."""

    def __init__(self, kind: Any, **arguments: Any) -> None:
        values = ValueCodec(
            TypeRegistry(["tests"]), ref_parts=_parts, make_ref=lambda _, address: Name(address)
        )
        self.values = values
        self.entity_type = EntityType("it", kind, arguments, states=values, replies=values, make_ref=Name)
        self.index = 0

    def handle(self, message: object, key: str = "") -> Any:
        """The reply, or the text of the failure."""
        self.index += 1
        response = self.entity_type.apply([key, message], LogPosition(self.index, 1, self.index / 10))
        return self._outcome(*response)

    def answer(self, query: Query[Any], key: str = "") -> Any:
        return self._outcome(*self.entity_type.answer(key, query, self.index, self.index / 10))

    def _outcome(self, status: Status, data: bytes) -> Any:
        return self.values.decode(data) if status is Status.OK else data.decode()

    async def saved(self) -> bytes:
        return (await self.entity_type.snapshot())()


def _parts(value: object) -> tuple[str, str] | None:
    return ("n1", value.address) if isinstance(value, ActorRef) else None


class Doing(ReplicatedActor[Any]):
    """Does what a test tells it to."""

    code: Callable[[Any, Any], Awaitable[object]]

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        await type(self).code(self, ctx)


def doing(code: Callable[[Any, Any], Awaitable[object]]) -> type[Doing]:
    return type("Doing", (Doing,), {"code": code})


class Log(ReplicatedActor[Any]):
    """Keeps its messages, and replies with all of them."""

    def __init__(self, first: Any = None) -> None:
        self.kept: list[Any] = [] if first is None else [first]

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        match msg:
            case "fail":
                self.kept.append(msg)
                raise ValueError("as told")
            case "end":
                ctx.stop()
            case All():
                pass
            case _:
                self.kept.append(msg)
        ctx.reply(self.kept)


@dataclass(frozen=True)
class All(Query[list[Any]]):
    pass


async def test_the_first_message_creates_an_actor() -> None:
    """[ACTOR-40]: each key has an actor of its own, with the same arguments."""
    member = Member(Log, first=[0])
    assert member.handle(1, "a") == [[0], 1]
    assert member.handle(2, "b") == [[0], 2]
    assert member.handle(3, "a") == [[0], 1, 3]
    assert member.answer(All(), "c") == [[0]]


async def test_a_failure_keeps_what_was_changed(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-42]."""
    member = Member(Log)
    assert member.handle("fail", "a") == "ValueError: as told"
    assert member.handle(1, "a") == ["fail", 1]
    assert [record.getMessage() for record in caplog.records] == [
        "replicated actor it/a raised while it handled str"
    ]


async def test_a_reply_before_the_failure_counts() -> None:
    """[ACTOR-42], as [ACTOR-8]."""

    async def reply_and_fail(self: Any, ctx: Any) -> None:
        ctx.reply(1)
        ctx.reply(2)
        raise ValueError

    assert Member(doing(reply_and_fail)).handle(0) == 1


async def test_without_a_reply_the_answer_is_none() -> None:
    async def nothing(self: Any, ctx: Any) -> None:
        pass

    assert Member(doing(nothing)).handle(0) is None


async def test_a_reply_comes_in_time_or_never() -> None:
    """[ACTOR-41]: no member could know it when it handles the message."""
    contexts: list[Any] = []

    async def keep(self: Any, ctx: Any) -> None:
        contexts.append(ctx)

    Member(doing(keep)).handle(0)
    with pytest.raises(RuntimeError, match="only before `receive` returns"):
        contexts[0].reply(1)


async def test_a_reply_that_cannot_be_sent_is_a_failure() -> None:
    async def odd(self: Any, ctx: Any) -> None:
        ctx.reply(object())

    assert str(Member(doing(odd)).handle(0)).startswith("SerializationError: the reply cannot be sent: ")


async def test_a_stopped_actor_begins_again() -> None:
    """[ACTOR-40]."""
    member = Member(Log)
    member.handle(1, "a")
    assert member.handle("end", "a") == [1]
    assert member.handle(2, "a") == [2]


class Sink(Actor[Any]):
    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(msg)


async def test_an_actor_cannot_wait() -> None:
    """[ACTOR-41]: every attempt ends with the same error, whether it would have had to wait or not."""
    handled: list[Any] = []
    async with ActorSystem() as system:
        sink = await system.spawn(Sink)

        async def swallow(self: Any, ctx: Any) -> None:
            try:
                await asyncio.sleep(0)
            finally:
                handled.append(asyncio.get_running_loop().create_task)  # also refused

        attempts: list[Callable[[Any, Any], Awaitable[object]]] = [
            lambda self, ctx: asyncio.sleep(0),
            lambda self, ctx: asyncio.sleep(1),
            lambda self, ctx: asyncio.to_thread(print),
            lambda self, ctx: asyncio.gather(asyncio.sleep(0)),
            lambda self, ctx: asyncio.get_running_loop().create_future(),
            lambda self, ctx: sink.ask(1),
            lambda self, ctx: sink.send(1),
            lambda self, ctx: ctx.spawn(Sink),
            lambda self, ctx: ctx.send_after(1, 1),
            lambda self, ctx: ctx.system.lookup("x"),
            swallow,
        ]
        found = [Member(doing(attempt)).handle(0) for attempt in attempts]
        assert found == [f"RuntimeError: {WAITS}"] * len(attempts)
        assert handled == []
        assert await sink.ask(2) == 2  # the loop is there again


async def test_the_context_is_the_same_on_all_members() -> None:
    """[ACTOR-41]."""

    async def tell(self: Any, ctx: Any) -> None:
        ctx.reply([ctx.key, ctx.index, ctx.time, ctx.random.random(), ctx.self_ref, self.context is ctx])

    kind = doing(tell)
    one, two = Member(kind), Member(kind)
    first, other = one.handle(0, "a"), one.handle(0, "a")
    assert [two.handle(0, "a"), two.handle(0, "b")][0] == first
    assert first[:3] == ["a", 1, 0.1]
    assert first[4:] == [Name("it/a"), True]
    assert first[3] != other[3]


async def test_a_snapshot_has_all_actors() -> None:
    """[ACTOR-43]: also those that have not changed since the last one, and with what later changes."""
    one, two = Member(Log), Member(Log)
    for number in range(200):
        one.handle(number, str(number % 150))
    first = await one.saved()
    one.handle("more", "7")
    one.handle("end", "8")
    for data, seven, eight in ((first, [7, 157], [8, 158]), (await one.saved(), [7, 157, "more"], [])):
        await two.entity_type.restore(data)
        assert [two.answer(All(), key) for key in ("7", "8", "149", "new")] == [seven, eight, [149], []]


async def test_other_implementations_can_read_responses_and_snapshots() -> None:
    """REPLICA-1, REPLICA-3: the bytes, without the code that writes them."""
    member, position = Member(Log), LogPosition(1, 1, 0.0)
    assert member.entity_type.apply(["a", 1], position) == (Status.OK, b"\x91\x01")
    assert member.entity_type.apply(["b", "fail"], position) == (Status.FAILED, b"ValueError: as told")
    states: dict[str, bytes] = {}
    for part in msgpack.unpackb(await member.saved()):
        states |= part
    assert {key: msgpack.unpackb(state) for key, state in states.items()} == {
        "a": {"kept": [1]},
        "b": {"kept": ["fail"]},
    }


async def test_a_restored_family_continues() -> None:
    """REPLICA-3."""
    member = Member(Log)
    member.handle(1, "a")
    await member.entity_type.restore(await member.saved())
    assert member.handle(2, "a") == [1, 2]


async def test_other_tasks_run_while_a_snapshot_is_taken() -> None:
    """[ACTOR-43]."""
    member = Member(Log)
    for number in range(10 * module.ENCODED_AT_ONCE):
        member.handle(number, str(number))
    saving = asyncio.ensure_future(member.entity_type.snapshot())
    iterations = 0
    while not saving.done():
        assert member.answer(All(), "5") == [5]
        await asyncio.sleep(0)
        iterations += 1
    assert iterations >= 10


class Slotted(ReplicatedActor[int]):
    __slots__ = ("total", "unset")

    def __init__(self) -> None:
        self.total = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        self.total += msg
        ctx.reply(self.total)


class Own(ReplicatedActor[int]):
    """With a lock, which cannot be saved, so it saves itself."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.total = 0

    async def receive(self, msg: int, ctx: Context[int]) -> None:
        self.total += msg
        ctx.reply(self.total)

    def snapshot(self) -> int:
        return self.total

    def restore(self, state: int) -> None:
        self.total = state


@pytest.mark.parametrize("kind", [Slotted, Own])
async def test_an_actor_is_saved(kind: Any) -> None:
    member = Member(kind)
    member.handle(3)
    await member.saved()
    assert member.handle(4) == 7


async def test_a_state_that_cannot_be_saved_is_named() -> None:
    """[ACTOR-43]: at once, if the constructor makes it."""

    class Locked(ReplicatedActor[int]):
        def __init__(self) -> None:
            self.fine = 1
            self.lock = object()

        async def receive(self, msg: int, ctx: Context[int]) -> None: ...

    with pytest.raises(TypeError, match=r"the state of replicated actor it .* its attribute 'lock': .*object"):
        Member(Locked)

    async def later(self: Any, ctx: Any) -> None:
        self.lock = object()

    member = Member(doing(later))
    member.handle(0, "a")
    with pytest.raises(TypeError, match=r"replicated actor it/a .* its attribute 'lock'"):
        await member.entity_type.snapshot()


async def test_a_state_that_cannot_be_restored_ends_the_member() -> None:
    """[ACTOR-43]: its next messages would be handled with another state than on the others."""
    member = Member(Own)
    member.handle(1)
    data = await member.saved()

    class Changed(Own):
        def restore(self, state: int) -> None:
            raise ValueError("what is that?")

    other = Member(Changed)
    await other.entity_type.restore(data)
    with pytest.raises(StorageError, match=r"the state of replicated actor it cannot be .*what is that"):
        other.handle(1)


@dataclass(frozen=True)
class Careless(Query[int]):
    pass


async def test_a_query_changes_nothing() -> None:
    """[ACTOR-44]: one that sets an attribute fails, on each member and through the log, too."""

    async def count(self: Any, ctx: Any) -> None:
        self.total = getattr(self, "total", 0) + 1

    member = Member(doing(count))
    refusal = "TypeError: a query must change nothing, but this one has set 'total'"
    assert member.answer(Careless()) == refusal
    member.handle(0)
    assert [member.answer(Careless()), member.handle(Careless())] == [refusal] * 2
    assert await member.saved() == await member.saved()
    other = Member(Log)
    other.answer(All(), "a")
    assert await other.saved() == await Member(Log).saved()


async def test_a_message_of_another_type_is_refused() -> None:
    """[ACTOR-42], as [ACTOR-6]."""
    assert Member(Slotted).handle("x") == "UnhandledMessage: actor it takes int, not str"


async def test_a_class_that_cannot_work_is_refused() -> None:
    class Hooked(Log):
        async def on_start(self) -> None: ...

    class Broken(Log):
        def __init__(self) -> None:
            raise ValueError

    class Sync(Log):
        def receive(self, msg: Any, ctx: Context[Any]) -> None:  # type: ignore[override]
            pass

    with pytest.raises(TypeError, match="defines on_start; the only hook of a replicated actor is receive"):
        Member(Hooked)
    with pytest.raises(ActorStartError):
        Member(Broken)
    with pytest.raises(TypeError, match="cannot send a value of type object"):
        Member(Log, first=object())
    assert Member(Sync).handle(0) == "TypeError: `receive` must be async, and returned NoneType"
    with pytest.raises(TypeError, match="'it' is a replicated actor: use lookup"):
        Member(Log).entity_type.apply("x", LogPosition(1, 1, 0.0))


async def test_an_interrupt_ends_the_program() -> None:
    """As for every actor ([ACTOR-21])."""

    async def interrupt(self: Any, ctx: Any) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        Member(doing(interrupt)).handle(0)

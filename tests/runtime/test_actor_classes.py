"""Actor classes as users write them: each works, or the error says what to change (guarantees.md)."""

import asyncio
import functools
import types
from abc import ABCMeta, abstractmethod
from dataclasses import dataclass, field
from typing import Any

import pytest

from casty.actor import Actor, ActorRef, Context
from casty.errors import ActorFailedError, ActorStartError
from casty.system import ActorSystem
from tests.support import logged


class Answering(Actor[Any]):
    """An actor that replies with the name of its class."""

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(type(self).__name__)


# ------------------------------------------------------------------------------------------------ what works


@dataclass(frozen=True)
class Frozen(Answering):
    step: int = 1
    seen: list[int] = field(default_factory=list[int])


@dataclass(frozen=True, slots=True)
class FrozenSlots(Answering):
    step: int = 1


@dataclass(eq=True)
class Unhashable(Answering):
    step: int = 1


@dataclass(order=True, unsafe_hash=True)
class Ordered(Answering):
    step: int = 1


class Slots(Answering):
    __slots__ = ("step",)

    def __init__(self) -> None:
        self.step = 1


class NoSuper(Answering):
    def __init__(self) -> None:
        self.step = 1


class Guarded(Answering):
    """An actor that rejects every attribute assignment and pretends to have every attribute."""

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"no {name} here")

    def __getattr__(self, name: str) -> str:
        return name


class Meta(ABCMeta):
    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        return super().__call__(*args, **kwargs)


class WithMeta(Answering, metaclass=Meta):
    pass


class Untyped(Actor):  # as users write it
    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(type(self).__name__)


class Box[T](Actor[T]):
    async def receive(self, msg: T, ctx: Context[T]) -> None:
        ctx.reply(type(self).__name__)


class Middle[T](Box[T]):
    pass


class Lowest(Middle[int]):
    pass


@dataclass(frozen=True)
class FrozenBox[T](Box[T]):
    pass


def logging_calls(method: Any) -> Any:
    @functools.wraps(method)
    def wrapper(self: Any, *args: Any) -> Any:
        return method(self, *args)

    return wrapper


class Decorated(Answering):
    @logging_calls
    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        ctx.reply(type(self).__name__)


class Returning(Answering):
    """An actor whose `receive` is not async, but returns an awaitable."""

    def receive(self, msg: Any, ctx: Context[Any]) -> Any:
        return super().receive(msg, ctx)


class Defaulted(Answering):
    async def receive(self, msg: Any, ctx: Any = None, *more: Any, **options: Any) -> None:
        await super().receive(msg, ctx)


class Static(Answering):
    @staticmethod
    async def receive(msg: Any, ctx: Context[Any]) -> None:
        ctx.reply("Static")


class OldStyle(Answering):
    @types.coroutine
    def receive(self, msg: Any, ctx: Context[Any]) -> Any:
        yield
        ctx.reply("OldStyle")


WORKING: list[Any] = [
    Frozen,
    FrozenSlots,
    Unhashable,
    Ordered,
    Slots,
    NoSuper,
    Guarded,
    WithMeta,
    Untyped,
    Box,
    Box[int],
    Middle[int],
    Lowest,
    FrozenBox[int],
    Decorated,
    Returning,
    Defaulted,
    Static,
    OldStyle,
]


@pytest.mark.parametrize("kind", WORKING)
async def test_a_class_may_be_written_in_many_ways(system: ActorSystem, kind: Any) -> None:
    """[ACTOR-18] [ACTOR-19] Each kind of class starts, gets a context, replies, spawns children and stops."""
    made: list[Actor[Any]] = []

    def make() -> Actor[Any]:
        made.append(kind())
        return made[0]

    ref = await system.spawn(make, name="a")
    name = getattr(kind, "__origin__", kind).__name__
    assert await ref.ask(1) == name
    assert made[0].context.self_ref == ref
    await made[0].context.spawn(kind, name="child")
    with pytest.raises(ValueError, match="already has a `context`"):
        await system.spawn(lambda: made[0])
    await system.stop(ref)
    assert await (await system.spawn(kind)).ask(1) == name


# -------------------------------------------------------------------------------------------- what fails


class NoReceive(Actor[int]):
    pass


class HalfAbstract(Answering):
    @abstractmethod
    def more(self) -> None: ...


class TooFew(Answering):
    async def receive(self, msg: Any) -> None:  # as users write it
        pass


class TooMany(Answering):
    async def receive(self, msg: Any, ctx: Any, more: Any) -> None:  # deliberate mistake
        pass


class NoSelf(Answering):
    async def on_stop() -> None:
        pass


class Greedy(Answering):
    async def on_start(self, context: Any) -> None:  # deliberate mistake
        pass


class Curious(Answering):
    def on_error(self, exc: Exception, msg: Any) -> bool:  # deliberate mistake
        return True


class Childless(Answering):
    async def on_child_stopped(self, child: Any) -> None:  # deliberate mistake
        pass


class Yielding(Answering):
    async def receive(self, msg: Any, ctx: Any) -> Any:
        yield msg


class Generating(Answering):
    def on_start(self) -> Any:
        yield


class NotCallable(Answering):
    on_start = None  # deliberate mistake


class HasContext(Answering):
    @property
    def context(self) -> Any:  # deliberate mistake
        return None


@dataclass
class FieldContext(Answering):
    context: int = 1  # deliberate mistake


class TooEarly(Answering):
    def __init__(self) -> None:
        self.me = self.context.self_ref


class Duck:
    async def receive(self, msg: Any, ctx: Any) -> None:
        pass


class Registered:
    pass


Actor.register(Registered)


async def make() -> Actor[Any]:
    return Answering()


FORM = r"write `async def receive\(self, msg, ctx\)`"


@pytest.mark.parametrize(
    ("kind", "error", "text"),
    [
        (Actor, ActorStartError, "abstract"),
        (NoReceive, ActorStartError, "NoReceive.*abstract method '?receive"),
        (HalfAbstract, ActorStartError, "HalfAbstract.*abstract method '?more"),
        (TooFew, TypeError, rf"TooFew\.receive cannot be called with \(msg, ctx\): too many .*; {FORM}"),
        (TooMany, TypeError, rf"TooMany\.receive cannot be called with \(msg, ctx\): missing .*'more'; {FORM}"),
        (NoSelf, TypeError, r"NoSelf\.on_stop cannot be called with \(\): .*write `async def on_stop\(self\)`"),
        (Greedy, TypeError, r"Greedy\.on_start cannot .*'context'; write `async def on_start\(self\)`"),
        (Curious, TypeError, r"Curious\.on_error cannot .*'msg'; write `def on_error\(self, exc\)`"),
        (Childless, TypeError, r"Childless\.on_child_stopped cannot .*\(self, child, exc\)`"),
        (Yielding, TypeError, rf"Yielding\.receive contains `yield`, so it cannot be awaited; {FORM}"),
        (Generating, TypeError, r"Generating\.on_start contains `yield`, so it cannot be awaited"),
        (NotCallable, TypeError, r"NotCallable\.on_start must be a method, not None"),
        (HasContext, TypeError, "HasContext defines `context`, which is reserved by Actor"),
        (FieldContext, TypeError, "FieldContext defines `context`, which is reserved by Actor"),
        (TooEarly, ActorStartError, "`self.context` is not available in the constructor; use it in `on_start`"),
        (Duck, TypeError, "returned <.*Duck object.*>, whose class does not inherit from Actor"),
        (Registered, TypeError, "whose class does not inherit from Actor"),
        (lambda: None, TypeError, "returns one; .* returned None, whose class does not inherit from Actor"),
        (make, TypeError, "is async: do asynchronous setup in `on_start`"),
        (Answering(), TypeError, r"to spawn an existing instance, use `spawn\(lambda: actor\)`"),
        ("Answering", TypeError, "spawn takes an Actor class or a function that returns one, not 'Answering'"),
    ],
)
async def test_a_class_that_cannot_work_is_refused_when_it_is_spawned(
    system: ActorSystem, kind: Any, error: type[Exception], text: str
) -> None:
    """[ACTOR-18] The error says what to change, and the name stays free."""
    for _ in range(2):
        with pytest.raises(error, match=text):
            await system.spawn(kind, name="a")
    await system.spawn(Answering, name="a")


class Sync(Answering):
    """An actor whose author forgot `async` on its hooks."""

    def receive(self, msg: Any, ctx: Any) -> None:  # as users write it
        pass

    def on_stop(self) -> None:  # deliberate mistake
        pass

    def on_child_stopped(self, child: ActorRef[Any], exc: Any) -> None:  # deliberate mistake
        pass


class SyncStart(Answering):
    def on_start(self) -> None:  # deliberate mistake
        pass


async def test_hook_that_is_not_async_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-18] The mistake shows only in the result, since a plain function may legitimately return an
    awaitable.
    """
    async with ActorSystem() as system:
        sync: Any = Sync
        ref = await system.spawn(sync, name="a")
        text = rf"TypeError: Sync\.receive is not async; {FORM}"
        with pytest.raises(ActorFailedError, match=text):
            await ref.ask(1)
        start: Any = SyncStart
        with pytest.raises(
            ActorStartError, match=r"SyncStart\.on_start.* is not async; write `async def on_start"
        ):
            await system.spawn(start, name="b")
    line = logged(caplog)[0]
    assert "Sync.receive" in line
    assert "Sync.on_stop" in line
    assert line.count("is not async") == 2


async def test_type_error_raised_by_actor_code_is_reported_unchanged(system: ActorSystem) -> None:
    """[ACTOR-8]"""

    class Failing(Actor[Any]):
        def receive(self, msg: Any, ctx: Any) -> Any:
            return self.later(msg)

        async def later(self, msg: Any) -> None:
            raise TypeError("of my own")

    ref = await system.spawn(Failing)
    with pytest.raises(ActorFailedError, match=r"^TypeError: of my own "):
        await ref.ask(asyncio.Event())

"""Actors and messages shared by the typing tests."""

from dataclasses import dataclass
from typing import Any, ClassVar

from casty import (
    Actor,
    ActorRef,
    Context,
    Done,
    Failed,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
)


@dataclass(frozen=True)
class Increment:
    amount: int = 1


@dataclass(frozen=True)
class GetCount(Request[int]):
    pass


@dataclass(frozen=True)
class GetNames(Request[list[str]]):
    pass


@dataclass(frozen=True)
class Foreign:
    pass


@dataclass(frozen=True)
class ForeignRequest(Request[str]):
    pass


@dataclass(frozen=True)
class ReadCount(Query[int]):
    pass


type CounterMessage = Increment | GetCount


class Counter(Actor[Increment | GetCount]):
    def __init__(self, start: int = 0) -> None:
        self.count = start

    async def receive(self, msg: Increment | GetCount, ctx: Context[Increment | GetCount]) -> None:
        match msg:
            case Increment(amount):
                self.count += amount
            case GetCount():
                ctx.reply(self.count)


class AliasCounter(Actor[CounterMessage]):
    """A counter whose message type is a `type` alias, and which overrides every hook."""

    async def on_start(self) -> None: ...

    async def on_stop(self) -> None: ...

    async def on_error(self, exc: Exception) -> bool:
        return True

    async def on_child_stopped(self, child: ActorRef[Any], exc: Exception | None) -> None: ...

    async def receive(self, msg: CounterMessage, ctx: Context[CounterMessage]) -> None: ...


class Cache[K, V](Actor[tuple[K, V]]):
    """An actor with type parameters of its own, and a sync `on_error`."""

    def __init__(self, kind: type[K], size: int) -> None:
        self.kind = kind
        self.size = size

    def on_error(self, exc: Exception) -> bool:
        return False

    async def receive(self, msg: tuple[K, V], ctx: Context[tuple[K, V]]) -> None: ...


class Tally(ReplicatedActor[Increment | ReadCount]):
    def __init__(self, start: int = 0) -> None:
        self.count = start

    async def receive(
        self, msg: Increment | ReadCount, ctx: ReplicatedContext[Increment | ReadCount]
    ) -> None: ...


@dataclass(frozen=True)
class Charge(Job[int]):
    cents: int
    timeout: ClassVar[float] = 10
    max_attempts: ClassVar[int | None] = 8


@dataclass(frozen=True)
class Book(Job[str]):
    parcel: str
    timeout = 10
    max_attempts = 8


@dataclass(frozen=True)
class Mail(Job[None]):
    pass


type OrderMessage = Increment | Done[Charge | Book] | Failed[Charge]


async def charge(job: Charge, ctx: JobContext) -> int:
    return job.cents


def book(job: Book, ctx: JobContext) -> str:
    return ctx.id

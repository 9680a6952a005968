"""Local actors that record, raise, wait or reply as a test instructs them to."""

import asyncio
from dataclasses import dataclass
from typing import Any

from casty import ReplicatedActor, ReplicatedContext
from casty.actor import Actor, ActorRef, Context, Request
from casty.system import ActorSystem


@dataclass(frozen=True)
class Pause:
    """A message that keeps an actor busy. The actor sets `begun`, and then waits until the test sets `go`."""

    begun: asyncio.Event
    go: asyncio.Event

    @classmethod
    def new(cls) -> Pause:
        return cls(asyncio.Event(), asyncio.Event())


async def make_busy(ref: ActorRef[Any]) -> Pause:
    """Send an actor a `Pause` and wait until it is handling it. Set `go` on the result to release the actor."""
    pause = Pause.new()
    await ref.send(pause)
    await pause.begun.wait()
    return pause


class Recorder(Actor[Any]):
    """An actor that records its messages, and returns them when asked "list". It calls a callable message."""

    def __init__(self) -> None:
        self.seen: list[Any] = []

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        match msg:
            case Pause(begun, go):
                begun.set()
                await go.wait()
            case "list":
                ctx.reply(list(self.seen))
            case _ if callable(msg):
                msg()
            case _:
                self.seen.append(msg)


class Node(ActorSystem):
    """An actor system that has a node id but no network."""

    @property
    def node_id(self) -> str:
        return "node-1"


# ----------------------------------------------------------------------------------------------- life cycle


class Noted(Actor[Any]):
    """An actor that appends a line to `notes` when it starts, handles a message or stops.

    If the message is an exception, the actor raises it. It waits for an event or a future, calls a callable
    with
    its context and replies with the result, and echoes anything else.
    """

    def __init__(self, notes: list[str], label: str = "") -> None:
        self.notes = notes
        self.label = label

    def note(self, what: str) -> None:
        self.notes.append(f"{self.label} {what}".strip())

    async def on_start(self) -> None:
        self.note("starts")

    async def on_stop(self) -> None:
        self.note("stops")

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        match msg:
            case BaseException():
                raise msg
            case asyncio.Event() | asyncio.Future():
                self.note("waits")
                await (msg.wait() if isinstance(msg, asyncio.Event) else msg)
                self.note("goes on")
            case _ if callable(msg):
                result = msg(ctx)
                ctx.reply(await result if asyncio.iscoroutine(result) else result)
            case _:
                self.note(f"handles {msg}")
                ctx.reply(msg)


class Sturdy(Noted):
    """A `Noted` actor that records its failures and keeps running."""

    def on_error(self, exc: Exception) -> bool:
        self.note(f"on_error {exc!r}")
        return True


class Gated(Noted):
    """A `Noted` actor whose `on_start` blocks until `gate` is set."""

    def __init__(self, notes: list[str], gate: asyncio.Event) -> None:
        super().__init__(notes)
        self.gate = gate

    async def on_start(self) -> None:
        self.note("starts")
        await self.gate.wait()
        self.note("has started")


def spawn_child(notes: list[str], name: str = "child", kind: type[Noted] = Noted) -> Any:
    """Return a message that makes a `Noted` actor spawn a child and reply with the child's ref."""

    async def spawn(ctx: Context[Any]) -> ActorRef[Any]:
        return await ctx.spawn(kind, name=name, notes=notes, label=name)

    return spawn


# ------------------------------------------------------------------------------------------------- asks


@dataclass(frozen=True)
class Say(Request[str]):
    """A request that `Server` answers with `text`."""

    text: str


@dataclass(frozen=True)
class Keep:
    """A message whose context `Server` saves, so that the test can reply through it later."""


@dataclass(frozen=True)
class Fail:
    """A message that makes `Server` raise `exc`, after sending `reply` if one is given."""

    exc: BaseException
    reply: str | None = None


class Server(Actor[Say | Pause | Keep | Fail]):
    """An actor that handles `Say`, `Pause`, `Keep` and `Fail`, and keeps running after a failure."""

    def __init__(self) -> None:
        self.kept: list[Context[Any]] = []
        self.said: list[str] = []

    def on_error(self, exc: Exception) -> bool:
        return True

    async def receive(self, msg: Say | Pause | Keep | Fail, ctx: Context[Say | Pause | Keep | Fail]) -> None:
        match msg:
            case Say(text):
                self.said.append(text)
                ctx.reply(text)
            case Pause(begun, go):
                begun.set()
                await go.wait()
            case Keep():
                self.kept.append(ctx)
            case Fail(exc, reply):
                if reply is not None:
                    ctx.reply(reply)
                raise exc


async def spawn_server(system: ActorSystem) -> tuple[Server, ActorRef[Any]]:
    server = Server()
    return server, await system.spawn(lambda: server, name="server")


class Total(ReplicatedActor[int]):
    """An actor that replies with the sum of all the numbers it has received."""

    def __init__(self) -> None:
        self.value = 0

    async def receive(self, msg: int, ctx: ReplicatedContext[int]) -> None:
        self.value += msg
        ctx.reply(self.value)

"""The application on each monitored node: the HTTP port, and an actor that creates problems on request."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from casty import DistributedActorSystem, Job, ReplicatedActor, ReplicatedContext


@dataclass(frozen=True)
class Print(Job[None]):
    """A job that no worker handles, so it waits forever."""


class Unreadable:
    """A message that only its sender can decode, which simulates an incompatible deploy."""


_is_sender = ContextVar("is_sender", default=False)


def _decode(stored: object) -> Unreadable:
    if not _is_sender.get():
        raise ValueError("this version cannot read it")
    return Unreadable()


class Sender(ReplicatedActor[str | Unreadable]):
    """An actor that counts its messages, so that each one adds a log entry.

    The message "send" also leaves an undeliverable message in the outbox, and "enqueue" leaves a waiting job.
    """

    def __init__(self) -> None:
        self.count = 0

    async def receive(self, msg: str | Unreadable, ctx: ReplicatedContext[str | Unreadable]) -> None:
        self.count += 1
        if msg == "send":
            _is_sender.set(True)
            await ctx.self_ref.send(Unreadable())
        elif msg == "enqueue":
            ctx.enqueue(Print())
        ctx.reply(self.count)


@asynccontextmanager
async def serve(system: DistributedActorSystem, http: str) -> AsyncIterator[Callable[[], dict[str, Any]]]:
    """Run the node, and serve its metrics at the address `http`."""
    system.register_type(Unreadable, encode=lambda value: None, decode=_decode)
    system.register_type(Print, "Print")
    system.replicate("sender", Sender)
    async with system:
        await system.serve_http(http)
        yield dict

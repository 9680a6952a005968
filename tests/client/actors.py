"""Actors for the client tests, and helpers for finding a `Cluster`'s addresses."""

from contextvars import ContextVar
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from casty import (
    ActorRef,
    DistributedActorSystem,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
)
from casty.testing import Cluster

request_id: ContextVar[str] = ContextVar("request_id", default="none")


@dataclass(frozen=True)
class Add(Request[int]):
    amount: int = 1


@dataclass(frozen=True)
class Get(Query[int]):
    pass


@dataclass(frozen=True)
class Keep(Request[Any]):
    """A request to store a value. The reply is the previously stored value."""

    value: object


@dataclass(frozen=True)
class Do(Request[Any]):
    """A request for the action named by `what`: "echo", "bytes", "ref" or "context". Any other raises."""

    what: str
    value: Any = None


@dataclass(frozen=True)
class Read(Do, Query[Any]):
    pass


type Message = Add | Get | Keep | Do


def _do(msg: Do, own: ActorRef[Any]) -> object:
    match msg.what:
        case "echo":
            return msg.value
        case "bytes":
            return bytes(msg.value)
        case "ref":
            return own
        case "context":
            return request_id.get()
        case _:
            raise ValueError(msg.what)


class Counter(ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.count = 0
        self.kept: object = None

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        if isinstance(msg, Keep):
            ctx.reply(self.kept)
            self.kept = msg.value
        self.count += msg.amount if isinstance(msg, Add) else 0
        ctx.reply(_do(msg, ctx.self_ref) if isinstance(msg, Do) else self.count)


def setup(system: DistributedActorSystem) -> None:
    system.register_type(Fraction, "fraction", encode=str, decode=Fraction)
    system.replicate("counter", Counter, changes=True)


def seeds_of(cluster: Cluster) -> dict[str, str]:
    """Return the address of each member, keyed by node id."""
    nodes = cluster.computers
    return dict(zip(nodes.names, nodes.seeds, strict=True))

"""A small ticketing application, and helpers that run `casty` commands against it."""

import io
import json
import shlex
from contextlib import redirect_stdout
from dataclasses import dataclass
from typing import Any

from casty import DistributedActorSystem, ReplicatedActor, ReplicatedContext, Table, Timer
from casty.cli.admin.actors import run_actors
from casty.cli.arguments import parse
from casty.testing import Cluster

EVIL = "\x1b[2J\x9b\x7f\r\u202e"


@dataclass(frozen=True)
class Hold:
    who: str
    seats: int = 1


@dataclass(frozen=True)
class Expire:
    hold: int


@dataclass(frozen=True)
class Pay:
    hold: int


@dataclass(frozen=True)
class Charge:
    who: str
    cents: int


type Message = Hold | Expire | Pay | str | float


class Event(ReplicatedActor[Message]):
    """An event that sells seats. A str message makes it fail, and a float starts a timer that keeps failing."""

    def __init__(self) -> None:
        self.free = 100
        self.holds = Table[int, Hold]()
        self.last: Timer | None = None

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Hold():
                self.free -= msg.seats
                self.holds[hold := len(self.holds) + 1] = msg
                self.last = ctx.send_after(600, Expire(hold))
            case Pay(hold):
                await ctx.ref("wallet/ann").send(Charge(self.holds[hold].who, 2500))
            case Expire(hold):
                self.free += self.holds.pop(hold).seats
            case str():
                raise ValueError(msg)
            case _:
                ctx.send_every(msg, EVIL)


class Wallet(ReplicatedActor[Charge]):
    def __init__(self) -> None:
        self.cents = 0

    async def receive(self, msg: Charge, ctx: ReplicatedContext[Charge]) -> None:
        self.cents -= msg.cents


class NewWallet(Wallet):
    """A later version of `Wallet` that cannot read its stored state, so its messages wait."""

    def __init__(self) -> None:
        self.balance = 0


async def casty(system: DistributedActorSystem, line: str) -> str:
    """Run a `casty actors` command line, assert that it succeeds, and return its output."""
    arguments = parse(shlex.split(line)[1:])
    arguments.options = ""
    with redirect_stdout(io.StringIO()) as out:
        assert await run_actors(system, arguments) == 0
    return out.getvalue()


async def outbox(system: DistributedActorSystem) -> Any:
    return json.loads(await casty(system, "casty actors outbox --json"))


async def tell(system: DistributedActorSystem, name: str, *messages: Message) -> None:
    event = await system.lookup(name, Event)
    for message in messages:
        await event.ask(message)


async def start_events(cluster: Cluster) -> DistributedActorSystem:
    """Start three members with the event and wallet actors, and leave one wallet with unreadable state."""
    wallet = Wallet

    def setup(system: DistributedActorSystem) -> None:
        system.replicate("event", Event)
        system.replicate("wallet", wallet)

    system = await cluster.start(3, setup, accept_unreadable=True)
    await system.ref("wallet/ann", Wallet).ask(Charge("ann", 1))
    wallet = NewWallet
    for name in list(cluster.systems):
        await cluster.restart(name)
    await cluster.leader()
    return system

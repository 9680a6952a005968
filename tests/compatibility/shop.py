"""The application whose data is in the fixtures of every release.

The fixtures refer to this module, its classes and their fields by name, so do not rename them.
"""

import io
import json
from contextlib import redirect_stdout
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any

import casty
from casty.cli.admin.run import COMMANDS
from casty.cli.arguments import parse

BACKUP_TIME = 120.0
"""When the backup was taken, in seconds of virtual time since 1970."""

REJECTED_COMMAND = "reject this"


class Size(Enum):
    SMALL = 1
    LARGE = 2


@dataclass(frozen=True)
class Item:
    name: str
    price: Decimal
    added: datetime


@dataclass(frozen=True)
class WarehouseItem:
    """A class registered as another `Item`, so that the store records two classes with one name."""


TEA = Item("té", Decimal("4.50"), datetime(2020, 2, 29, tzinfo=UTC))


@dataclass(frozen=True)
class Get(casty.Query[Any]):
    attribute: str


@dataclass(frozen=True)
class Charge(casty.Job[str]):
    label: str
    timeout = 100.0
    retry_delay = 200.0


@dataclass(frozen=True)
class Ship(casty.Job[str]):
    label: str
    timeout = 1.0
    max_attempts = 1


@dataclass(frozen=True)
class Print(casty.Job[str]):
    """A job that uses the limits that were added in 0.4."""

    label: str
    concurrency_per_key = 1
    rate_limit = 10.0


type Message = str | Get | casty.Done[Charge] | casty.Done[Ship] | casty.Done[Print] | casty.Failed[Charge]


class Cart(casty.ReplicatedActor[Message]):
    """An actor that runs text commands, and records all other messages in `events`."""

    def __init__(self) -> None:
        self.count = 0
        self.scalars: tuple[object, ...] = ()
        self.favorite: Item | None = None
        self.items = casty.Table[str, Item]()
        self.stock = casty.Table[tuple[Size, int], int]()
        self.events: list[str] = []
        self.timers: list[casty.Timer] = []
        self.job: casty.JobHandle | None = None

    @property
    def job_id(self) -> str:
        assert self.job is not None
        return self.job.id

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        if isinstance(msg, Get):
            value = getattr(self, msg.attribute)
            ctx.reply(list(value.items()) if msg.attribute in ("items", "stock") else value)
        elif isinstance(msg, str):
            await self._run(msg, ctx)
        elif isinstance(msg, casty.Done):
            self.events.append(f"done: {msg.result}")
        else:
            self.events.append(f"failed: {msg.error}")

    async def _run(self, command: str, ctx: casty.ReplicatedContext[Message]) -> None:
        match command.split():
            case ["add"]:
                self.count += 1
                ctx.reply(self.count)
            case ["fill"]:
                self.scalars = (None, True, -7, 1.5, "text", b"\0\xff")
                self.favorite = TEA
                self.items["tea"] = TEA
                self.stock[Size.SMALL, 300] = 1
                self.stock[Size.SMALL, -2] = 2
            case ["schedule"]:
                self.timers = [
                    ctx.send_after(200, "once"),
                    ctx.send_every(150, "every"),
                    ctx.send_when_idle(120, "idle"),
                ]
            case ["cancel"]:
                for timer in self.timers:
                    timer.cancel()
                if self.job is not None:
                    self.job.cancel()
            case ["interrupt"] if self.job is not None:
                self.job.cancel(interrupt=True)
            case ["send", address, text]:
                await ctx.ref(address).send(text)
            case ["charge"]:
                self.job = ctx.enqueue(Charge(ctx.key))
            case ["ship"]:
                self.job = ctx.enqueue(Ship(ctx.key))
            case ["print", label]:
                ctx.enqueue(Print(label), key="printer")
            case ["checkout"] if not self.count:
                raise casty.ApplicationError("the cart is empty")
            case ["stop"]:
                ctx.stop()
            case _:
                self.events.append(command)


def setup(system: casty.DistributedActorSystem) -> list[str]:
    """Declare the application, and return the list that holds the apply callback's state."""
    system.register_type(WarehouseItem, "warehouse:Item")
    system.replicate("cart", Cart)
    system.replicate("paused", Cart)
    system.replicate("feed", Cart, changes=True)
    commands: list[str] = []

    def apply(command: str) -> None:
        if command == REJECTED_COMMAND:
            raise casty.ApplicationError("the command is not allowed")
        commands.append(command)

    def restore(data: bytes) -> None:
        commands[:] = json.loads(data)

    system.set_apply_callback(apply)
    system.set_snapshot_callbacks(lambda: json.dumps(commands).encode(), restore)
    return commands


async def cli(system: casty.DistributedActorSystem, *words: str) -> str:
    """Run a `casty` command through `system`, and return its output."""
    arguments = parse(words)
    arguments.options = ""
    with redirect_stdout(io.StringIO()) as output:
        status = await COMMANDS[arguments.command](system, arguments)
    assert status == 0, output.getvalue()
    return output.getvalue()

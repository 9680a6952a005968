"""Actors that store the kinds of value that 2.0 added.

The fixtures refer to this module, its classes and their fields by name, so do not rename them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import casty
from tests.compatibility.shop import Get, Size


@dataclass(frozen=True)
class Line:
    number: int
    note: str = "none"


def columns() -> dict[str, Any]:
    """Return a long list for each kind of column in a table of records (VALUE-14)."""
    numbers = range(8)
    return {
        "dataclass": [Line(n, "odd") if n % 2 else Line(n) for n in numbers],
        "member": [Size(1 + n % 2) for n in numbers],
        "list": [[Line(n)] * (n % 3) for n in numbers],
        "tuple": [(n, str(n)) for n in numbers],
        "map": [{n: Size.LARGE} for n in numbers],
        "rows": [{"number": n, "size": Size.SMALL} for n in numbers],
        "union": [value for n in numbers for value in (n, Line(n))],
        "datetime": [datetime(2020, 2, 29, n, tzinfo=UTC) for n in numbers],
        "date": [date(2020, 2, 1 + n) for n in numbers],
        "time": [time(n, 30) for n in numbers],
        "timedelta": [timedelta(n, n, n) for n in numbers],
        "decimal": [Decimal(n) / 4 for n in numbers],
        "uuid": [UUID(int=2**100 + n) for n in numbers],
        "complex": [complex(n, 0.5) for n in numbers],
    }


@dataclass(frozen=True)
class Settle(casty.Job[None]):
    pass


type Message = str | Get | casty.Failed[Settle]


class Ledger(casty.ReplicatedActor[Message]):
    """An actor with long lists, and with lists that it holds twice (VALUE-16)."""

    def __init__(self) -> None:
        self.columns: dict[str, Any] = {}
        self.notes: list[str] = []
        self.same_notes: list[str] = []
        self.pairs = casty.Table[str, list[list[str]]]()
        self.failure: tuple[str, bool] | None = None

    @property
    def pair(self) -> list[list[str]]:
        return self.pairs["only"]

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        match msg:
            case Get(attribute):
                ctx.reply(getattr(self, attribute))
            case casty.Failed():
                self.failure = str(msg.error), msg.may_have_acted
            case "fill":
                self.columns = columns()
                self.notes = self.same_notes = ["first"]
                self.pairs["only"] = [["first"]] * 2
            case "settle":
                ctx.enqueue(Settle())
            case note:
                self.notes.append(note)
                self.pair[0].append(note)


def setup(system: casty.DistributedActorSystem) -> None:
    system.replicate("ledger", Ledger)


def setup_poison(system: casty.DistributedActorSystem, crash: Callable[[], None]) -> None:
    """Declare `fragile`. Its message "start" sets a timer for "poison", whose handler calls `crash`."""

    class Fragile(casty.ReplicatedActor[str]):
        async def receive(self, msg: str, ctx: casty.ReplicatedContext[str]) -> None:
            if msg == "start":
                ctx.send_after(1, "poison")
            else:
                crash()

    system.replicate("fragile", Fragile)

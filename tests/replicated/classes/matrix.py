"""Generates the application of `test_matrix`, which has one class, message and job for each cell.

A *carrier* is a way in which a value travels or is stored. A *cell* combines a carrier, a sender, and whether
every process has sent the class before. Each cell has its own class in its own module, so that the cells can
share a cluster without sharing their history.
"""

from collections import Counter
from contextvars import ContextVar
from dataclasses import dataclass, field
from itertools import product
from typing import Any, Final, Literal, NamedTuple

import pytest

from tests.replicated.classes.modules import add_module

TRANSIENT: Final = [
    "remote",
    "remote_reply",
    "distributed",
    "distributed_reply",
    "message",
    "reply",
    "error",
    "observe",
    "feed",
    "send",
    "ask",
]
STORED: Final = [
    "command",
    "keyed_message",
    "keyed_reply",
    "state",
    "row",
    "timer",
    "context",
    "job",
    "result",
    "progress",
    "job_error",
]
REPLIES: Final = {"remote_reply", "distributed_reply", "reply", "keyed_reply", "observe", "feed"}
JOBS: Final = {"job", "result", "progress", "job_error"}

SENDERS: Final = {"leader": "n1", "follower": "n2", "client": None}
"""The node of each sender. For a reply the sender is the caller, and for a job it is the worker."""

PHASES: Final = ["first", "failover", "restart", "deploy", "restore"]

variable: Final = ContextVar[object]("variable")

ACTORS: Final = """
class Rejected(casty.ApplicationError):
    pass

@dataclass
class Read(casty.Query[None]):
    cell: int

class Plain(casty.Actor[{remote}]):
    async def receive(self, msg, ctx):
        ctx.reply(cells[msg.cell].exchange(msg))

class Sharded(casty.Actor[{distributed}]):
    def __init__(self, key, lease):
        pass

    receive = Plain.receive

def apply(command: {command}):
    cells[command.cell].record_value(command.value)

class Durable(casty.ReplicatedActor[{durable} | Read | str]):
    def __init__(self):
        self.value: Any = None
        self.rows = casty.Table()
        self.job = None

    async def receive(self, msg, ctx):
        if isinstance(msg, str):
            self.value = msg
            return
        cell = cells[getattr(msg, "job", msg).cell]
        carrier = cell.carrier
        if isinstance(msg, casty.Done):
            cell.record_value(msg.result)
        elif isinstance(msg, casty.Failed):
            if carrier == "job_error":
                cell.record_value(msg.error.args[0])
            else:
                cell.record_error(msg.error)
        elif isinstance(msg, Read):
            cell.record_value(self.job.progress(object) if self.job else self.rows.get(1, self.value))
        elif msg.is_inner:
            cell.record_value(variable.get(None) if carrier == "context" else msg.value)
        elif carrier == "state":
            self.value = cell.value
        elif carrier == "row":
            self.rows[1] = cell.value
        elif carrier in ("timer", "context"):
            ctx.send_after(1, cell.message(cell.id, cell.value if carrier == "timer" else None, True))
        elif carrier in ("send", "ask"):
            other = ctx.ref(f"durable/other{{cell.id}}")
            await getattr(other, carrier)(cell.message(cell.id, cell.value, True))
        elif carrier == "error":
            raise Rejected(cell.value)
        elif cell.job:
            for phase in range({phases} if carrier in ("result", "job_error") else 1):
                self.job = ctx.enqueue(cell.job(cell.id, cell.value if carrier == "job" else None, phase))
        else:
            ctx.reply(cell.exchange(msg))
        if carrier in ("timer", "context") and msg.is_inner:
            ctx.send_after(3600, msg)
        ctx.reply(None)

class Feed(casty.ReplicatedActor[{feed} | str]):
    __init__ = Durable.__init__
    receive = Durable.receive

class NextDurable(Durable):
    def __init__(self):
        super().__init__()
        self.note = ""
"""


class Kind(NamedTuple):
    """A kind of class. A "colliding" one has the name of another class in the actors' module."""

    is_declared: bool
    location: Literal["package", "outside"]
    shape: Literal["plain", "enum", "code", "colliding"]

    def __str__(self) -> str:
        return f"{'declared' if self.is_declared else 'undeclared'}-{self.location}-{self.shape}"


@dataclass
class Cell:
    """One value, and what has happened to it in the current phase."""

    id: int
    carrier: str
    sender: str
    was_sent_before: bool
    value: Any = None
    message: Any = None
    job: Any = None
    outcome: str | None = None
    runs: Counter[int] = field(default_factory=Counter)
    """How often the job's handler has finished, by phase."""

    def record_value(self, value: object) -> None:
        if type(value) is type(self.value) and value == self.value:
            self.outcome = "arrived"
        elif value is None or isinstance(value, str):
            self.outcome = "dropped"
        else:
            self.outcome = f"arrived as {type(value)}"

    def record_error(self, error: Exception) -> None:
        if self.outcome is None and type(self.value).__name__ in str(error):
            self.outcome = "refused"
        else:
            self.outcome = repr(error)

    def exchange(self, message: Any) -> object:
        """Handle the cell's message in an actor, and return the reply."""
        if self.carrier in REPLIES:
            return self.value
        self.record_value(message.value)
        return None


def build(monkeypatch: pytest.MonkeyPatch, kind: Kind, histories: list[bool]) -> Any:
    """Import the application for a kind of class. Its `cells` maps ids to cells."""
    combinations = enumerate(product(TRANSIENT + STORED, SENDERS, histories), 1000)
    cells = [Cell(number, *combination) for number, combination in combinations]
    cells = [cell for cell in cells if cell.carrier != "command" or cell.sender == "leader"]

    source = ""
    message_types: dict[str, list[str]] = {
        name: [] for name in ("remote", "distributed", "command", "feed", "durable")
    }
    for cell in cells:
        package = "matrix_app." if kind.location == "package" else ""
        module = add_module(monkeypatch, f"{package}models{cell.id}", _value_source(kind, cell))
        cell.value = getattr(module, f"Value{cell.id}")(5)
        if kind.shape == "colliding":
            source += _value_source(kind, cell)
        source += _message_source(kind, cell)
        receiver = cell.carrier.removesuffix("_reply")
        message_types.get(receiver, message_types["durable"]).append(f"Message{cell.id}")
        if cell.carrier in JOBS:
            message_types["durable"].append(f"casty.Done[Job{cell.id}] | casty.Failed[Job{cell.id}]")

    unions = {receiver: " | ".join(names) for receiver, names in message_types.items()}
    source += ACTORS.format(phases=len(PHASES), **unions)
    app = add_module(
        monkeypatch, "matrix_app", source, cells={cell.id: cell for cell in cells}, variable=variable
    )
    for cell in cells:
        cell.message = getattr(app, f"Message{cell.id}")
        cell.job = getattr(app, f"Job{cell.id}", None)
    return app


def _value_source(kind: Kind, cell: Cell) -> str:
    if kind.shape == "enum":
        return f"class Value{cell.id}(Enum):\n    FIVE = 5\n"
    source = f"@dataclass\nclass Value{cell.id}:\n    number: int\n"
    if kind.shape == "code":
        source += "    def __post_init__(self):\n        assert self.number\n"
    return source


def _message_source(kind: Kind, cell: Cell) -> str:
    """Return the source of a cell's message and job. At most one annotation declares the value's class."""
    hints = dict.fromkeys(("reply", "job", "result", "field"), "Any")
    if kind.is_declared:
        if cell.carrier in REPLIES:
            place = "reply"
        elif cell.carrier in ("job", "result"):
            place = cell.carrier
        else:
            place = "field"
        hints[place] = f"type(cells[{cell.id}].value) | None"
    base = "Query" if cell.carrier in ("observe", "feed") else "Request"
    source = f"""
@dataclass
class Message{cell.id}(casty.{base}[{hints["reply"]}]):
    cell: int
    value: {hints["field"]}
    is_inner: bool
"""
    if cell.carrier in JOBS:
        source += f"""
@dataclass
class Job{cell.id}(casty.Job[{hints["result"]}]):
    timeout = 2
    cell: int
    value: {hints["job"]}
    phase: int
"""
    return source

"""The replicated actors of the application, in all their versions. Each run tells the `Books` what it saw."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from casty import (
    Actor,
    Client,
    Context,
    DistributedActorSystem,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Table,
)
from casty.base import platform

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

ACCOUNTS = ("account/main", "account/b", "account/c", "account/brief")
MAIN, BRIEF = ACCOUNTS[0], ACCOUNTS[-1]
"""The first gets the money of an account that closes. The last closes around each credit."""
PAYMENTS = "payments"

CHANGES = ("visits", "funds", "memo", "cents")
"""What a new version may change (ACTOR-61): it adds an attribute, renames one, adds a field with a default to
the rows, or renames a field of the rows."""

OVERDRAFT = 40
UNLUCKY = 13
"""A credit of this amount fails, and becomes a dead letter."""


@dataclass(frozen=True)
class Order:
    kind: str
    source: int | str
    """The number of a client's call, or the id of the run that has sent it."""
    amount: int = 0
    to: str = ""
    seconds: float = 0.0
    """How long a hold lasts."""
    interval: float = 0.0
    """Between the ticks of a hold; 0 for none."""
    padding: int = 0
    """So many bytes make the reply large."""
    wants_receipt: bool = False


@dataclass(frozen=True)
class Receipt:
    """A reply that only members can read."""

    run: str


@dataclass(frozen=True)
class Statement(Query[str]):
    """Asks for `State.run`."""


class State(NamedTuple):
    """What all versions have of an account."""

    run: str = ""
    """The id of the last run that has changed it; empty if it does not exist."""
    balance: int = 0
    holds: tuple[tuple[str, int, str], ...] = ()
    """The key, the amount and the memo of each row."""


@dataclass
class Attempt:
    """One run of `receive`. It may never take effect."""

    id: str
    account: str
    order: Order
    time: float
    before: State
    visits: int | None
    """None in a version without this attribute."""
    after: State | None = None
    """None if it has raised."""
    sent: list[tuple[str, Order]] = field(default_factory=list[tuple[str, Order]])
    position: int = 0
    """That of the state of its account after it has taken effect; see `Books.states`."""


class Refused(Exception):
    """Its text is the id of the run."""


def _renaming(old: str, new: str) -> Callable[[dict[str, Any]], dict[str, Any]]:
    def migrate(stored: dict[str, Any]) -> dict[str, Any]:
        return {new if name == old else name: value for name, value in stored.items()}

    return staticmethod(migrate)


@cache
def _hold_class(*, has_memo: bool, has_cents: bool) -> type:
    fields: list[Any] = [("cents" if has_cents else "amount", int), ("timers", list)]
    fields += [("memo", str, "")] * has_memo
    return make_dataclass(
        "Hold", fields, namespace={"migrate": _renaming("amount", "cents")} if has_cents else {}
    )


def add_accounts(system: DistributedActorSystem | Client, node: Node) -> None:
    """Declares the version of this node."""
    system.register_type(Order)
    system.register_type(Statement)
    if isinstance(system, Client) or not node.is_member:
        return
    hold = _hold_class(has_memo="memo" in node.features, has_cents="cents" in node.features)
    members: dict[str, object] = {"node": node, "Hold": hold}
    if "funds" in node.features:
        members |= {"money": "funds", "migrate": _renaming("balance", "funds")}
    system.register_type(Receipt)
    system.register_type(hold, "Hold")
    system.replicate("account", type("Account", (Account,), members))


class Account(ReplicatedActor[Order | Statement]):
    """`add_accounts` derives each version from it."""

    node: Node
    Hold: Any
    money = "balance"
    """The name of an attribute."""

    def __init__(self) -> None:
        self.run = ""
        self.holds = Table[str, Any]()
        setattr(self, self.money, 0)
        if "visits" in self.node.features:
            self.visits = 0

    def _state(self) -> State:
        holds = ((key, _amount_of(hold), getattr(hold, "memo", "")) for key, hold in self.holds.items())
        return State(self.run, getattr(self, self.money), tuple(holds))

    async def receive(self, msg: Order | Statement, ctx: ReplicatedContext[Order | Statement]) -> None:
        if isinstance(msg, Statement):
            ctx.reply(self.run)
            return
        run = f"run-{UUID(bytes=platform.current().random.randbytes(16)).hex}"  # `uuid4` would not replay
        attempt = Attempt(
            run, f"account/{ctx.key}", msg, ctx.time, self._state(), getattr(self, "visits", None)
        )
        self.node.world.books.attempts[run] = attempt
        self.node.engine.last_run = attempt
        ctx.reply(Receipt(run) if msg.wants_receipt else run + " " * msg.padding)
        if msg.kind != "look" or ctx.is_new:
            self.run = run
            if attempt.visits is not None:
                self.visits += 1
        attempt.sent += self._handle(msg)
        for receiver, order in attempt.sent:
            await ctx.ref(receiver).send(order)
        if (msg.kind, msg.amount) == ("credit", UNLUCKY) or (
            msg.kind == "transfer" and self._state().balance < -OVERDRAFT
        ):
            raise Refused(run)
        attempt.after = State() if msg.kind == "close" else self._state()

    def _add(self, amount: int) -> None:
        setattr(self, self.money, getattr(self, self.money) + amount)

    def _handle(self, order: Order) -> list[tuple[str, Order]]:
        """Changes the state, and returns what must be sent."""
        match order.kind:
            case "credit":
                self._add(order.amount)
            case "transfer" | "charge":
                self._add(-order.amount)
                credit, close = Order("credit", self.run, order.amount), Order("close", self.run)
                orders = (close, credit, close) if order.to.startswith(BRIEF) else (credit,)
                return [(order.to, each) for each in orders]
            case "hold":
                self._hold(order)
            case "release" if self.holds:
                self._release(next(iter(self.holds)))
            case "expire":
                self._release(str(order.source))
            case "close":
                self.context.stop()
                return [(MAIN, Order("credit", self.run, worth(self._state())))]
            case _:
                pass
        return []

    def _hold(self, order: Order) -> None:
        self._add(-order.amount)
        timers = [self.context.send_after(order.seconds, Order("expire", self.run))]
        if order.interval:
            timers.append(self.context.send_every(order.interval, Order("tick", self.run)))
        hold = self.holds[self.run] = self.Hold(order.amount, timers)
        if "memo" in self.node.features & self.node.world.used_features:
            hold.memo = "new"

    def _release(self, key: str) -> None:
        if (hold := self.holds.pop(key, None)) is not None:
            self._add(_amount_of(hold))
            for timer in hold.timers:
                timer.cancel()


def _amount_of(hold: Any) -> int:
    amount: int = hold.cents if hasattr(hold, "cents") else hold.amount
    return amount


def worth(state: State) -> int:
    """All money of an account."""
    return state.balance + sum(amount for _, amount, _ in state.holds)


class Payments(Actor[Order]):
    """The ordinary actor that gets the charges. It is slow, and often fails."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def receive(self, msg: Order, ctx: Context[Order]) -> None:
        random = platform.current().random
        await asyncio.sleep(random.choice((0.0, 0.0, 0.1)))
        has_failed = random.random() < 0.2
        self._node.world.books.note_charge(msg, ctx.delivery_id, has_failed=has_failed)
        if has_failed:
            raise ConnectionError("the bank does not answer")

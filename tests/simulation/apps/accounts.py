"""Bank accounts, the application's main replicated actors, in every version that can be deployed.

Each call of `receive` is recorded as a `Run`, which `BankModel` checks if its transaction commits.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass, replace
from datetime import datetime, timedelta, timezone
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple
from uuid import UUID

from casty import (
    ApplicationError,
    CastyError,
    Client,
    DistributedActorSystem,
    Done,
    Failed,
    Internal,
    Job,
    JobHandle,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Table,
    Timer,
)
from casty.base import platform

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

ACCOUNTS = ("account/main", "account/b", "account/c", "account/brief")
MAIN = ACCOUNTS[0]
BRIEF = ACCOUNTS[-1]
"""`MAIN` receives the balance of any account that closes. `BRIEF` is closed before and after each transfer."""

CHANGES = ("visits", "funds", "memo", "cents")
"""The schema changes that a deploy can make (ACTOR-61).

In order: add an attribute, rename an attribute, add a row field with a default, and rename a row field.
"""

RUN_ID = re.compile(r"run-[0-9a-f]{32}")

OVERDRAFT = 40
UNLUCKY = 13
"""A credit of this amount raises an exception and becomes a dead letter."""
KEY_SECONDS = 20.0
"""The lifetime of an idempotency key, short enough that keys expire during a simulation."""
ZONE = timezone(timedelta(hours=-3))


@dataclass(frozen=True)
class Order:
    """A message that tells an account to perform the operation `kind`, such as "transfer" or "hold"."""

    kind: str
    source: int | str
    """The order's origin: the number of a client's call, an idempotency key, or the id of the sending run."""
    amount: int = 0
    to: str = ""
    seconds: float = 0.0
    """The time until a hold expires."""
    is_dated: bool = False
    """Whether the hold's expiry is scheduled with `send_at` rather than `send_after`."""
    interval: float = 0.0
    """The period of the hold's repeating timer in seconds, or 0 for no such timer."""
    padding: int = 0
    """Bytes of padding that make the reply large."""
    wants_receipt: bool = False
    asks: tuple[Ask, ...] = ()
    """Asks that the account makes after its own work. The resulting credit or hold expiry repeats them."""
    error: str = ""
    """The exception to raise after doing the work: "Declined", "Refused", or "" for none."""
    jobs: int = 0
    """If positive, the account enqueues a job. The job's result, credits and timers inherit `jobs - 1`."""


@dataclass(frozen=True)
class Notice(Order, Internal):
    """An internal order, which only a timer or another account may send."""


@dataclass(frozen=True)
class Ask:
    """An ask that one account makes to another inside its transaction."""

    account: str
    order: Order | None
    """None asks for the `Statement`."""
    catches: bool
    """The order to send, or None to send a `Statement` query."""


@dataclass(frozen=True)
class Charge(Job[float]):
    """A job with two attempts, whose result is the time at which the successful attempt began."""

    run: str
    jobs: int
    """The value of `Order.jobs` with which the account handles this job's result."""
    timeout: ClassVar[float] = 0.9
    max_attempts: ClassVar[int | None] = 2
    retry_delay: ClassVar[float] = 0.2
    max_retry_delay: ClassVar[float] = 0.5


@dataclass(frozen=True)
class Shipment(Charge):
    """A job that is retried without limit."""

    max_attempts: ClassVar[int | None] = None
    max_crashes: ClassVar[int | None] = None


@dataclass(frozen=True)
class Receipt:
    """A reply whose class is registered only on members, so that clients cannot decode it."""

    run: str


@dataclass(frozen=True)
class Statement(Query[list[str]]):
    """A query for the id of the last run that changed the account, followed by those of `others`."""

    others: tuple[str, ...] = ()


type Message = Order | Statement | Done[Charge] | Failed[Charge]


class State(NamedTuple):
    """An account's state, in a form that does not depend on the application version."""

    run: str = ""
    """The id of the last run that changed the account, or "" if the account does not exist."""
    balance: int = 0
    holds: tuple[tuple[str, int, str], ...] = ()
    """The key, amount and memo of each row in the `holds` table."""
    visits: int | None = 0
    """The number of runs that changed the account, or None if its version lacks this attribute."""


class Answer(NamedTuple):
    """The outcome of an ask, as the caller saw it."""

    error: str
    """The name of the exception's class, or "" for a reply."""
    run: str
    """The run id found in the reply or exception, or "" if it has none."""


@dataclass
class Run:
    """A record of one call of `Account.receive`, whose transaction may or may not commit."""

    id: str
    account: str
    order: Order
    time: float
    before: State
    result: Done[Charge] | Failed[Charge] | None
    """The job result that was received, or None if the message was an order."""
    after: State | None = None
    """The account's state afterward, or None if `receive` raised."""
    error: str = ""
    """The name of the exception that the caller must get, if `receive` raised."""
    asked: list[tuple[Run | None, Answer]] = field(default_factory=list[tuple["Run | None", Answer]])
    """For each `Ask` made, the run that it caused in the other account and the answer."""
    sent: list[tuple[str, Order]] = field(default_factory=list[tuple[str, Order]])
    job: tuple[Charge, str] | None = None
    """The job that this run enqueued, and the job's id."""
    cancelled: str = ""
    """The id of the run whose job this run cancelled."""
    position: int = 0
    """The index in `BankModel.states` just after this run's transaction, once it has committed."""


class Refused(Exception):
    """An unexpected exception in an account. Its message is the run id."""


class Declined(ApplicationError):
    """An application error with which an account or a worker rejects its input. Its message is the run id."""


def to_answer(outcome: object) -> Answer:
    """Convert a reply or an exception to an `Answer`."""
    found = RUN_ID.search(str(outcome))
    return Answer(type(outcome).__name__ if isinstance(outcome, Exception) else "", found[0] if found else "")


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
    """Register the message types and, on a member, the version of `Account` that `node.features` selects."""
    for kind in (Order, Notice, Ask, Statement, Charge, Shipment):
        system.register_type(kind)
    if isinstance(system, Client) or not node.is_member:
        return
    hold = _hold_class(has_memo="memo" in node.features, has_cents="cents" in node.features)
    members: dict[str, object] = {"node": node, "Hold": hold}
    if "funds" in node.features:
        members |= {"money": "funds", "migrate": _renaming("balance", "funds")}
    system.register_type(Receipt)
    system.register_type(hold, "Hold")
    system.replicate("account", type("Account", (Account,), members), changes="changes" in node.world.plan.work)


class Account(ReplicatedActor[Message]):
    """A bank account. `add_accounts` creates a subclass for each application version."""

    idempotency_seconds = KEY_SECONDS
    node: Node
    Hold: Any
    money = "balance"
    """The name of the attribute that stores the balance. One deploy renames it."""

    def __init__(self) -> None:
        self.run = ""
        self.holds = Table[str, Any]()
        self.jobs: dict[str, JobHandle] = {}
        setattr(self, self.money, 0)
        if "visits" in self.node.features:
            self.visits = 0

    def _state(self) -> State:
        holds = ((key, _amount_of(hold), getattr(hold, "memo", "")) for key, hold in self.holds.items())
        return State(self.run, getattr(self, self.money), tuple(holds), getattr(self, "visits", None))

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        if isinstance(msg, Statement):
            answers = [await ctx.ref(other).ask(Statement()) for other in msg.others]
            ctx.reply([self.run, *(run for [run] in answers)])
            return
        result = None if isinstance(msg, Order) else msg
        order = msg if isinstance(msg, Order) else Order(type(msg).__name__, msg.job.run, jobs=msg.job.jobs)
        name = f"run-{UUID(bytes=platform.current().random.randbytes(16)).hex}"  # `uuid4` would not replay
        run = Run(name, f"account/{ctx.key}", order, ctx.time, self._state(), result)
        with self.node.engine.running(run):
            try:
                await self._run(run)
            except (Refused, CastyError, ApplicationError) as error:
                run.error = "Declined" if isinstance(error, Declined) else "ActorFailedError"
                error.args = (run.id,)  # also if it comes from another account
                raise
        run.after = State() if order.kind == "close" else self._state()

    async def _run(self, run: Run) -> None:
        ctx = self.context
        order = run.order
        ctx.reply(Receipt(run.id) if order.wants_receipt else run.id + " " * order.padding)
        if order.kind != "look" or order.jobs or ctx.is_new:
            self.run = run.id
            if run.before.visits is not None:
                self.visits += 1
        self._check_handles(run)
        self._handle(run)
        for receiver, notice in run.sent:
            await ctx.ref(receiver).send(notice)
        if order.jobs:
            job = (Charge if order.jobs % 2 else Shipment)(run.id, order.jobs - 1)
            handle = self.jobs[run.id] = ctx.enqueue(job)
            run.job = job, handle.id
        for ask in order.asks:
            await self._ask(run, ask)
        if order.error == "Declined" or (order.kind == "transfer" and self._state().balance < -OVERDRAFT):
            raise Declined
        if order.error == "Refused" or (order.kind, order.amount) == ("credit", UNLUCKY):
            raise Refused

    async def _ask(self, run: Run, ask: Ask) -> None:
        """Ask another account and record the answer, catching even errors that must abort the transaction."""
        engine = self.node.engine
        engine.last_asked = None
        try:
            reply = await self.context.ref(ask.account).ask(ask.order or Statement())
        except Exception as error:
            run.asked.append((engine.last_asked, to_answer(error)))
            if not ask.catches:
                raise
        else:
            run.asked.append((engine.last_asked, to_answer(reply)))

    def _check_handles(self, run: Run) -> None:
        """Check that `is_done` is true only for the job or timer that sent the current message."""
        ends = {key: hold.timers[0] for key, hold in self.holds.items()}
        for kinds, handles in ((("Done", "Failed"), self.jobs), (("expire",), ends)):
            for key, handle in handles.items():
                if handle.is_done != (run.order.kind in kinds and run.order.source == key):
                    self.node.world.violate("is_done is accurate", f"wrong for the handle {key} in {run}")

    def _add(self, amount: int) -> None:
        setattr(self, self.money, getattr(self, self.money) + amount)

    def _handle(self, run: Run) -> None:
        """Apply the order to the account, and append the messages to send to `run.sent`."""
        order = run.order
        match order.kind:
            case "credit":
                self._add(order.amount)
            case "transfer":
                self._add(-order.amount)
                credit = Notice("credit", run.id, order.amount, asks=order.asks, jobs=max(0, order.jobs - 1))
                close = Notice("close", run.id)
                notices = (close, credit, close) if order.to.startswith(BRIEF) else (credit,)
                run.sent += [(order.to, each) for each in notices]
            case "hold":
                self._hold(order)
            case "release" if self.holds:
                self._release(next(iter(self.holds)))
            case "expire":
                self._release(str(order.source))
            case "cancel" if self.jobs:
                run.cancelled = next(reversed(self.jobs))
                self.jobs.pop(run.cancelled).cancel()
            case "Done" | "Failed":
                self.jobs.pop(str(order.source), None)
            case "close":
                self.context.stop()
                run.sent.append((MAIN, Notice("credit", run.id, total_funds(self._state()))))
            case _:
                pass

    def _hold(self, order: Order) -> None:
        ctx = self.context
        jobs = max(0, order.jobs - 1)
        self._add(-order.amount)
        asks = tuple(replace(ask, catches=True) for ask in order.asks)  # else the ticks might never end
        expire = Notice("expire", self.run, asks=asks, jobs=jobs)
        timers: list[Timer] = []
        if order.is_dated:
            now = datetime.fromtimestamp(0, ZONE) + timedelta(milliseconds=round(ctx.time * 1000))
            timers.append(ctx.send_at(now + timedelta(seconds=order.seconds), expire))
        else:
            timers.append(ctx.send_after(timedelta(seconds=order.seconds), expire))
        if order.interval:
            timers.append(ctx.send_every(order.interval, Notice("tick", self.run, jobs=jobs)))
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


def total_funds(state: State) -> int:
    """Return an account's balance plus the amounts that it has on hold."""
    return state.balance + sum(amount for _, amount, _ in state.holds)

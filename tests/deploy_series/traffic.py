"""The callers of the box office, and the journal of what they and its subscribers see."""

import asyncio
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from random import Random
from typing import Any, Literal

from casty import Actor, ActorRef, CastyError, Context, Gap
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.deploy_series.releases import SEATS_MAX

EVENT = "event/jazz"
SERVER = "n4"
"""The application server. It is a non-member node, and also runs the client."""
PAUSE_SECONDS = 12

KINDS = "pay", "hold", "publish"
"""The calls with a new order: through the log, to the replicated actor, and on the topic."""

type Kind = Literal["pay", "hold", "publish", "find"]
type Order = dict[str, Any]
type Prompt = Literal["open", "timer", "some", "every kind"]


def now() -> float:
    return asyncio.get_running_loop().time()


def plain(record: Any) -> dict[str, Any]:
    """Return a record's fields in a form that is the same in every release: old names, and no defaults."""
    values = asdict(record)
    values |= values.pop("payment", {})
    return {"customer" if name == "buyer" else name: value for name, value in values.items() if value != ""}


@dataclass(eq=False)
class Process:
    """One run of a node, from its start to its stop."""

    node: str
    release: str
    started_at: float
    service: Any = field(repr=False)
    """The node's own copy of `boxoffice.service`."""
    callers: list[ActorRef[Prompt]] = field(default_factory=list)
    stopping_at: float = float("inf")
    events: list[tuple[float, dict[str, Any] | Gap]] = field(default_factory=list, repr=False)
    """What its subscriber has received, and when."""

    def show(self, event: object) -> None:
        self.events.append((now(), event if isinstance(event, Gap) else plain(event)))


@dataclass(eq=False)
class Call:
    kind: Kind
    order: Order
    key: str | None
    caller: str
    process: Process
    began_at: float
    ended_at: float = float("inf")
    leader: Process | None = None
    """The member that led both when the call began and when it ended."""
    outcome: dict[str, Any] | Literal["declined", "published"] | Exception | None = None


class Traffic:
    """What the callers send at present, and the journal of all that has happened."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self.cluster = cluster
        self.random = random
        self.optional_fields = {"coupon"}
        """The fields with a default for which callers may pass another value."""
        self.large_orders: set[Kind] = set(KINDS)
        """The kinds of calls that may have more than `SEATS_MAX` seats."""
        self.is_open = True
        self.running: dict[str, Process] = {}
        self.processes: list[Process] = []
        self.calls: list[Call] = []
        self.dead_letters: list[DeadLetter] = []

    def leader(self) -> Process | None:
        leaders = [node for node, system in self.cluster.systems.items() if system.is_leader]
        return self.running[leaders[0]] if len(leaders) == 1 else None

    def new_order(self, kind: Kind) -> Order:
        random = self.random
        order = {
            "order": f"order-{len(self.calls)}",
            "customer": random.choice(["ann", "bob", "eve", "joe", "mallory"]),
            "seats": random.randint(1, SEATS_MAX + 2 * (kind in self.large_orders)),
        }
        return order | {name: f"a {name}" for name in sorted(self.optional_fields) if random.random() < 0.5}

    def next_request(self, kind: str) -> tuple[Kind, Order, str | None] | None:
        """Return the kind, order and idempotency key of a call, or None if there is nothing to look up yet."""
        if kind in KINDS:
            order = self.new_order(kind)
            return kind, order, None if kind == "publish" else self.random.choice([order["order"], None])
        if kind == "find":
            earlier = [call for call in self.calls if call.kind == "hold" and isinstance(call.outcome, dict)]
            return ("find", self.random.choice(earlier).order, None) if earlier else None
        earlier = [call for call in self.calls if f"{call.kind} again" == kind and self.may_repeat(call)]
        if not earlier:
            return None
        call = self.random.choice(earlier)
        return call.kind, call.order, call.key

    def may_repeat(self, call: Call) -> bool:
        """Return whether a call has a key and an answer, and whether every running release can send it."""
        has_current_fields = call.order.keys() <= {"order", "customer", "seats", *self.optional_fields}
        return bool(call.key and call.outcome) and has_current_fields and call.order["seats"] <= SEATS_MAX


class Caller(Actor[Prompt]):
    """Makes a few concurrent calls when its node is ready, from time to time, and when it is prompted.

    It is an actor because a graceful stop waits for an actor's handler, as a web server waits for its requests.
    """

    def __init__(self, traffic: Traffic, process: Process, *, is_client: bool = False) -> None:
        self.traffic = traffic
        self.process = process
        self.is_client = is_client
        self.name = "client" if is_client else process.node

    async def on_start(self) -> None:
        self.cluster: Any = self.context.system
        if self.is_client:
            client = self.traffic.cluster.connect(on_dead_letter=self.traffic.dead_letters.append)
            self.cluster = await self.context.enter(client)
        self.context.send_after(0, "open")

    async def receive(self, msg: Prompt, ctx: Context[Prompt]) -> None:
        if msg == "open" and self.process.node != SERVER:
            await self.cluster.wait_ready()
        if self.traffic.is_open:
            await self.make_calls(KINDS if msg == "every kind" else self.choose_kinds())
        if msg in ("open", "timer"):
            ctx.send_after(self.traffic.random.uniform(0, PAUSE_SECONDS), "timer")
        ctx.reply(None)

    def choose_kinds(self) -> list[str]:
        choice = self.traffic.random.choice
        return [choice(["pay", "hold"]), choice(["publish", "publish", "find", "pay again", "hold again"])]

    async def make_calls(self, kinds: Iterable[str]) -> None:
        traffic = self.traffic
        async with asyncio.TaskGroup() as tasks:
            for kind in kinds:
                if (kind != "publish" or not self.is_client) and (request := traffic.next_request(kind)):
                    call = Call(*request, self.name, self.process, now())
                    traffic.calls.append(call)
                    tasks.create_task(self.make(call))

    async def make(self, call: Call) -> None:
        service = self.process.service
        fields = call.order.copy()
        if "buyer" in service.Pay.__match_args__:
            fields["buyer"] = fields.pop("customer")
        leader = self.traffic.leader()
        try:
            match call.kind:
                case "pay":
                    receipt = await self.cluster.execute(service.Pay(**fields), idempotency_key=call.key)
                    call.outcome = plain(receipt)
                case "hold":
                    booking = await self.cluster.ref(EVENT).ask(
                        service.Hold(**fields), idempotency_key=call.key
                    )
                    call.outcome = plain(booking)
                case "find":
                    call.outcome = plain(await self.cluster.ref(EVENT).ask(service.Find(fields["order"])))
                case "publish":
                    await self.cluster.topic("sales", service.Sold).publish(service.Sold(**fields))
                    call.outcome = "published"
        except service.DeclinedError:
            call.outcome = "declined"
        except (CastyError, ValueError) as error:  # `checks` decides whether the error has a cause
            call.outcome = error
        call.ended_at = now()
        call.leader = leader if leader is self.traffic.leader() else None

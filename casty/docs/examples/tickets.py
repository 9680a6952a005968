"""The ticket service's actor and payment job. A seat is held until the customer pays or the hold expires.

- One replicated actor owns an event's seats, so no locks are needed.
- A durable timer releases unpaid seats, even after a failover.
- A job calls the payment provider. Retries use the same `ctx.id`, so the customer is charged once.
- `observe` keeps the page current. The web server is a client that forwards each update as a server-sent
  event.

What to try:

- Open two windows and click a seat in one. Both show the seat as held, and you have 20 seconds to pay.
- Click "Let a crowd in", then type `kill` in the terminal. Sales pause until a new leader is elected. Type
  `start` to bring the node back.
- Pay as `mallory`. The card is declined and the seat is released.

The example trusts the name sent by the browser. A real service would authenticate its users.
"""

import asyncio
from dataclasses import dataclass
from typing import Literal

from casty import (
    ApplicationError,
    DistributedActorSystem,
    Done,
    Failed,
    Internal,
    Job,
    JobContext,
    Query,
    ReplicatedActor,
    ReplicatedContext,
    Request,
    Table,
    Timer,
)

HOLD_SECONDS = 20


@dataclass(frozen=True)
class Booking:
    customer: str
    state: Literal["held", "paying", "sold"]


@dataclass(frozen=True)
class Hold(Request[bool]):
    """Reserve a seat. The reply is False if it is unavailable."""

    seat: int
    customer: str


@dataclass(frozen=True)
class Pay(Request[bool]):
    """Start paying for a seat. The reply is False if the customer does not hold it."""

    seat: int
    customer: str


@dataclass(frozen=True)
class Expire(Internal):
    seat: int


@dataclass(frozen=True)
class Seats(Query[list[Booking | None]]):
    """List each seat's booking, with None for free seats."""


@dataclass(frozen=True)
class Charge(Job[None]):
    seat: int
    customer: str
    timeout = 5  # if a worker dies, the next attempt begins after this time


class DeclinedError(ApplicationError):
    """The card was declined, so the job fails without being retried."""


type Message = Hold | Pay | Expire | Done[Charge] | Failed[Charge] | Seats


class Event(ReplicatedActor[Message]):
    def __init__(self, seats: int) -> None:
        self.seats = seats
        self.bookings = Table[int, Booking]()
        self.expiries = Table[int, Timer]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Hold(seat, customer) if 0 <= seat < self.seats and seat not in self.bookings:
                self.bookings[seat] = Booking(customer, "held")
                self.expiries[seat] = ctx.send_after(HOLD_SECONDS, Expire(seat))
                ctx.reply(True, to=msg)
            case Pay(seat, customer) if self.bookings.get(seat) == Booking(customer, "held"):
                self.bookings[seat] = Booking(customer, "paying")
                self.expiries.pop(seat).cancel()
                ctx.enqueue(Charge(seat, customer))  # it runs only if this message takes effect
                ctx.reply(True, to=msg)
            case Hold() | Pay():
                ctx.reply(False, to=msg)
            case Expire(seat):
                del self.bookings[seat], self.expiries[seat]
            case Done(job):
                self.bookings[job.seat] = Booking(job.customer, "sold")
            case Failed(job):
                del self.bookings[job.seat]
            case Seats():
                ctx.reply([self.bookings.get(seat) for seat in range(self.seats)], to=msg)


async def charge(job: Charge, ctx: JobContext) -> None:
    """Simulate a payment. With a real provider, pass `ctx.id` as the idempotency key."""
    await asyncio.sleep(0.05)
    if job.customer == "mallory":
        raise DeclinedError("the card was declined")


def setup(system: DistributedActorSystem) -> None:
    system.replicate("event", Event, seats=96)
    system.worker(Charge, charge, concurrency=100)

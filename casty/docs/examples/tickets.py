"""The members of a ticket service. A customer holds a seat and then pays, or the hold expires."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal
from uuid import UUID

from casty import (
    Actor,
    ActorRef,
    Context,
    DistributedActorSystem,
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
    """False if the seat is not free."""

    seat: int
    customer: str


@dataclass(frozen=True)
class Pay(Request[bool]):
    """Begins the payment. False if this customer does not hold the seat."""

    seat: int
    customer: str


@dataclass(frozen=True)
class Expire:
    seat: int


@dataclass(frozen=True)
class Settle:
    """The result of a payment."""

    seat: int
    payment: UUID
    is_paid: bool


@dataclass(frozen=True)
class Seats(Query[list[Booking | None]]):
    """The booking of each seat; None if it is free."""


@dataclass(frozen=True)
class Charge:
    event: ActorRef[Settle]
    seat: int
    customer: str


type Message = Hold | Pay | Expire | Settle | Seats


class Event(ReplicatedActor[Message]):
    def __init__(self, seats: int) -> None:
        self.seats = seats
        self.bookings = Table[int, Booking]()
        self.expiries = Table[int, Timer]()
        self.payments = Table[UUID, bool]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        match msg:
            case Hold(seat, customer) if 0 <= seat < self.seats and seat not in self.bookings:
                self.bookings[seat] = Booking(customer, "held")
                self.expiries[seat] = ctx.send_after(HOLD_SECONDS, Expire(seat))
                ctx.reply(True)
            case Pay(seat, customer) if self.bookings.get(seat) == Booking(customer, "held"):
                self.bookings[seat] = Booking(customer, "paying")
                self.expiries.pop(seat).cancel()
                # The charge leaves only if this message takes effect.
                await ctx.ref("payments", Payments).send(Charge(ctx.self_ref, seat, customer))
                ctx.reply(True)
            case Hold() | Pay():
                ctx.reply(False)
            case Expire(seat):
                del self.bookings[seat], self.expiries[seat]
            case Settle(seat, payment, is_paid) if payment not in self.payments:
                self.payments[payment] = is_paid
                booking = self.bookings.pop(seat)
                if is_paid:
                    self.bookings[seat] = Booking(booking.customer, "sold")
            case Settle():
                pass  # a repeated result; the seat may have another customer by now
            case Seats():
                ctx.reply([self.bookings.get(seat) for seat in range(self.seats)])


type Provider = Callable[[UUID, str], Awaitable[bool]]


async def charge_card(idempotency_key: UUID, customer: str) -> bool:
    """Replace this with the call of a payment provider. It must charge once for each key."""
    await asyncio.sleep(0.05)
    return customer != "mallory"


class Payments(Actor[Charge]):
    """An ordinary actor, so it may wait and call the outside. It gets each charge at least once."""

    def __init__(self, provider: Provider) -> None:
        self.provider = provider

    async def receive(self, msg: Charge, ctx: Context[Charge]) -> None:
        assert ctx.delivery_id is not None, "only events send charges"
        is_paid = await self.provider(ctx.delivery_id, msg.customer)
        await msg.event.ask(Settle(msg.seat, ctx.delivery_id, is_paid))  # waits until the result is stored


async def setup(system: DistributedActorSystem, provider: Provider = charge_card) -> None:
    system.replicate("event", Event, seats=96)
    await system.spawn(Payments, name="payments", provider=provider)

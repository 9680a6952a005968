"""The state of the box office, and the setup of its members."""

from __future__ import annotations

from dataclasses import asdict

import casty
from casty.types import Stamp

from .model import Audit, Booking, DeclinedError, Find, Hold, Pay, PrintTickets, Receipt, Sold

SEAT_CENTS = 1000
PRINT_SECONDS = 2


class Ledger:
    def __init__(self) -> None:
        self.receipts: list[Receipt] = []
        self.restored_count = 0
        """The number of receipts that this process got from a snapshot."""

    def apply(self, command: Pay, at: Stamp) -> Receipt:
        if command.customer == "mallory":
            raise DeclinedError(command.order)
        cents = command.seats * SEAT_CENTS
        self.receipts.append(Receipt(len(self.receipts), cents, command))
        return self.receipts[-1]


type Message = Hold | PrintTickets | Find | Audit


class Event(casty.ReplicatedActor[Message]):
    def __init__(self) -> None:
        self.bookings = casty.Table[str, Booking]()
        self.held = 0
        self.printed = 0
        self.coupons = 0

    async def receive(self, msg: Message, ctx: casty.ReplicatedContext[Message]) -> None:
        match msg:
            case Hold(customer="mallory"):
                raise DeclinedError(msg.order)
            case Hold():
                booking = self.bookings[msg.order] = Booking(self.held, **asdict(msg))
                self.held += msg.seats
                self.coupons += bool(msg.coupon)
                ctx.send_after(PRINT_SECONDS, PrintTickets(booking))
                ctx.reply(booking, to=msg)
            case PrintTickets(booking):
                self.printed += booking.seats
            case Find(order):
                ctx.reply(self.bookings[order], to=msg)
            case Audit():
                totals = {"held": self.held, "printed": self.printed}
                ctx.reply((list(self.bookings.values()), totals), to=msg)


class Display(casty.Actor[Sold | casty.Gap]):
    """Passes each announcement to the function `show`."""

    def __init__(self, show) -> None:
        self.show = show

    async def on_start(self) -> None:
        await self.context.system.topic("sales", Sold).subscribe_actor(self.context)

    async def receive(self, msg: Sold | casty.Gap, ctx: casty.Context[Sold | casty.Gap]) -> None:
        self.show(msg)


ledger = Ledger()


def setup(system: casty.DistributedActorSystem) -> None:
    def restore(data: bytes) -> None:
        ledger.receipts = system.decode_state(data)
        ledger.restored_count = len(ledger.receipts)

    system.replicate("event", Event)
    system.set_apply_callback(ledger.apply, clients=True)
    system.set_snapshot_callbacks(lambda: system.encode_state(ledger.receipts), restore)

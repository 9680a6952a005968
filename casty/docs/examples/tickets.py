"""A ticket service on three members. Run it with `python casty/docs/examples/tickets.py`.

A customer holds seats, and then pays. A hold that is not paid in time expires. Each event is a replicated
actor, so no seat is sold twice and no hold is forgotten when a member fails.

The members run in one process here. In production, each has its own machine and calls `setup`.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import UUID, uuid4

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
)


@dataclass(frozen=True)
class Open(Request[bool]):
    """Creates the event. False if it exists."""

    seats: int


@dataclass(frozen=True)
class Reserve(Request[UUID | None]):
    """Holds seats for some seconds. The reply is the id of the booking, or None if too few are free."""

    customer: str
    seats: int
    seconds: float = 600.0


@dataclass(frozen=True)
class Pay(Request[bool]):
    """Begins the payment. False if the seats are not on hold."""

    booking: UUID


@dataclass(frozen=True)
class Expire:
    booking: UUID


@dataclass(frozen=True)
class Settle:
    """The result of a payment."""

    booking: UUID
    is_paid: bool


@dataclass(frozen=True)
class Seats:
    free: int
    sold: int


@dataclass(frozen=True)
class CountSeats(Query[Seats]):
    pass


@dataclass(frozen=True)
class Booking:
    customer: str
    seats: int


@dataclass(frozen=True)
class Charge:
    event: ActorRef[Settle]
    booking: UUID
    customer: str
    seats: int


type Message = Open | Reserve | Pay | Expire | Settle | CountSeats


class Event(ReplicatedActor[Message]):
    """One event. A booking moves from `holds` to `paying` to `tickets`, or its seats become free again."""

    def __init__(self) -> None:
        self.free = 0
        self.sold = 0
        self.holds = Table[UUID, Booking]()
        self.paying = Table[UUID, Booking]()
        self.tickets = Table[UUID, Booking]()

    async def receive(self, msg: Message, ctx: ReplicatedContext[Message]) -> None:
        if ctx.is_new and not isinstance(msg, Open):
            raise LookupError(f"there is no event {ctx.key!r}")  # an error creates no actor
        match msg:
            case Open(seats):
                if ctx.is_new:
                    self.free = seats
                ctx.reply(ctx.is_new)
            case Reserve(customer, seats, seconds) if 0 < seats <= self.free:
                self.free -= seats
                self.holds[booking := uuid4()] = Booking(customer, seats)
                ctx.send_after(seconds, Expire(booking))
                ctx.reply(booking)
            case Expire(booking) if booking in self.holds:
                self.free += self.holds.pop(booking).seats
            case Pay(booking) if booking in self.holds:
                held = self.paying[booking] = self.holds.pop(booking)
                charge = Charge(ctx.self_ref, booking, held.customer, held.seats)
                await ctx.ref("payments", Payments).send(charge)  # leaves only after the commit
                ctx.reply(True)
            case Settle(booking, True) if booking in self.paying:
                self.tickets[booking] = self.paying.pop(booking)
                self.sold += self.tickets[booking].seats
            case Settle(booking, False) if booking in self.paying:
                self.free += self.paying.pop(booking).seats
            case CountSeats():
                ctx.reply(Seats(self.free, self.sold))
            case Pay():
                ctx.reply(False)
            case Reserve() | Expire() | Settle():
                pass  # too few seats, a hold that is being paid, or a repeated result


class Provider:
    """Stands for a payment provider. Like a real one, it charges once for each idempotency key."""

    def __init__(self) -> None:
        self.charges: dict[UUID, tuple[str, int]] = {}

    async def charge(self, key: UUID, customer: str, seats: int) -> bool:
        """False if the card is declined."""
        if customer == "mallory":
            return False
        self.charges.setdefault(key, (customer, seats))
        return True


class Payments(Actor[Charge]):
    """An ordinary actor, so it may wait and call the outside. It gets a charge until `receive` has returned."""

    def __init__(self, provider: Provider) -> None:
        self.provider = provider

    async def receive(self, msg: Charge, ctx: Context[Charge]) -> None:
        assert ctx.delivery_id is not None, "only events send charges"
        is_paid = await self.provider.charge(ctx.delivery_id, msg.customer, msg.seats)
        await msg.event.ask(Settle(msg.booking, is_paid))  # `ask` waits until the result is stored


async def setup(system: DistributedActorSystem, provider: Provider) -> None:
    """Prepares a member before it starts."""
    system.replicate("event", Event)
    await system.spawn(Payments, name="payments", provider=provider)


async def show_until(counts: AsyncIterator[Seats], wanted: Seats, title: str) -> None:
    """Follows the live count, as a web page would."""
    async for seats in counts:
        if seats == wanted:
            print(f"{title}: {seats.free} free, {seats.sold} sold")
            return


async def sell(system: DistributedActorSystem) -> None:
    """Three customers want seats. This works on any node."""
    for key, seats in (("2027-jazz", 10), ("2027-opera", 500), ("2028-rock", 9000)):
        await (await system.lookup(f"event/{key}", Event)).ask(Open(seats))
    print("events in 2027:", [key async for key in system.keys("event", prefix="2027-")])

    jazz = await system.lookup("event/2027-jazz", Event)
    async with aclosing(jazz.observe(CountSeats())) as counts:
        if booking := await jazz.ask(Reserve("ann", 2)):
            await jazz.ask(Pay(booking))
        await show_until(counts, Seats(free=8, sold=2), "ann has paid")

        if booking := await jazz.ask(Reserve("mallory", 8)):
            await show_until(counts, Seats(free=0, sold=2), "mallory holds the rest")
            print("bob gets:", await jazz.ask(Reserve("bob", 1)))
            await jazz.ask(Pay(booking))
        await show_until(counts, Seats(free=8, sold=2), "mallory's card is declined")

    await jazz.ask(Reserve("bob", 3, seconds=1.0))
    async with aclosing(jazz.observe(CountSeats())) as counts:
        await show_until(counts, Seats(free=8, sold=2), "bob's hold has expired")


@asynccontextmanager
async def three_members(directory: Path) -> AsyncGenerator[DistributedActorSystem]:
    """Runs the cluster, and gives one of its members."""
    provider, members = Provider(), list[DistributedActorSystem]()
    async with AsyncExitStack() as stack:
        for name in ("n1", "n2", "n3"):
            seeds = [str(member.listen) for member in members]
            system = DistributedActorSystem(
                "127.0.0.1", 0, seeds, node_id=name, persistence_dir=directory / name
            )
            await setup(system, provider)
            members.append(await stack.enter_async_context(system))
        await members[0].wait_ready()
        yield members[0]


async def main() -> None:
    with TemporaryDirectory() as directory:
        async with three_members(Path(directory)) as system:
            await sell(system)


if __name__ == "__main__":
    asyncio.run(main())

"""Two versions of an application with tickets. Only the new version has indexes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import casty
from casty import DistributedActorSystem, DuplicateError, Query, ReplicatedActor, ReplicatedContext, Request

ROWS_MAX: Final = 1000
"""The size of a page, which is more than the number of entries of any team."""


@dataclass(frozen=True)
class Details:
    """The state of a ticket. No two tickets have the same `code`."""

    team: int
    code: str
    labels: tuple[str, ...]


@dataclass(frozen=True)
class Put(Request[None]):
    details: Details


@dataclass(frozen=True)
class Delete(Request[None]):
    pass


@dataclass(frozen=True)
class Get(Query[Details | None]):
    pass


type TicketMessage = Put | Delete | Get


class Ticket(ReplicatedActor[TicketMessage]):
    def __init__(self) -> None:
        self.details: Details | None = None

    async def receive(self, msg: TicketMessage, ctx: ReplicatedContext[TicketMessage]) -> None:
        match msg:
            case Put(details):
                self.details = details
            case Delete():
                ctx.stop()
            case Get():
                ctx.reply(self.details)


class IndexedTicket(Ticket):
    @casty.unique_index
    def by_code(self) -> list[tuple[int, str]]:
        if self.details is None:
            return []
        return [(self.details.team, self.details.code)]

    @casty.index
    def by_label(self) -> list[tuple[int, str]]:
        if self.details is None:
            return []
        return [(self.details.team, label) for label in self.details.labels]


@dataclass(frozen=True)
class Listing:
    """One team's entries in both indexes. Each is a value and a ticket's key."""

    codes: list[tuple[str, str]]
    labels: list[tuple[str, str]]


@dataclass(frozen=True)
class ListTeam(Query[Listing | None]):
    """A query for a team's index entries. The old version replies None."""

    team: int


@dataclass(frozen=True)
class CountEntries(Query[tuple[int, int] | None]):
    """A query for the size of both indexes. The old version replies None."""


@dataclass(frozen=True)
class TryDuplicate(Request[bool | None]):
    """A request to store a duplicate code. The reply is whether it was rejected, or None in the old version."""

    key: str
    details: Details


@dataclass(frozen=True)
class PutAll(Request[None]):
    tickets: dict[str, Details]


@dataclass(frozen=True)
class GetAll(Query[dict[str, Details]]):
    """A query that asks the tickets themselves, and omits those that do not exist."""

    keys: list[str]


type DeskMessage = ListTeam | CountEntries | TryDuplicate | PutAll | GetAll


class Desk(ReplicatedActor[DeskMessage]):
    """The actor that answers questions about several tickets."""

    async def receive(self, msg: DeskMessage, ctx: ReplicatedContext[DeskMessage]) -> None:
        match msg:
            case PutAll(tickets):
                for key, details in tickets.items():
                    await ctx.ref(f"ticket/{key}", Ticket).ask(Put(details))
            case GetAll(keys):
                found = {key: await ctx.ref(f"ticket/{key}", Ticket).ask(Get()) for key in keys}
                ctx.reply({key: details for key, details in found.items() if details is not None})
            case _:
                ctx.reply(None)


class IndexedDesk(Desk):
    async def receive(self, msg: DeskMessage, ctx: ReplicatedContext[DeskMessage]) -> None:
        match msg:
            case ListTeam(team):
                codes = ctx.index("ticket", IndexedTicket.by_code).where(team)
                labels = ctx.index("ticket", IndexedTicket.by_label).where(team)
                ctx.reply(Listing(codes.page(ROWS_MAX), labels.page(ROWS_MAX)))
            case CountEntries():
                code_count = len(ctx.index("ticket", IndexedTicket.by_code))
                label_count = len(ctx.index("ticket", IndexedTicket.by_label))
                ctx.reply((code_count, label_count))
            case TryDuplicate(key, details):
                # Only a complete index enforces uniqueness, and reading an incomplete one aborts.
                ctx.index("ticket", IndexedTicket.by_code).page(1)
                try:
                    await ctx.ref(f"ticket/{key}", Ticket).ask(Put(details))
                except DuplicateError:
                    ctx.reply(True)
                else:
                    ctx.reply(False)
            case _:
                await super().receive(msg, ctx)


def declare(system: DistributedActorSystem, *, has_indexes: bool) -> None:
    system.replicate("ticket", IndexedTicket if has_indexes else Ticket)
    system.replicate("desk", IndexedDesk if has_indexes else Desk)

"""The values that the box office sends and stores."""

from __future__ import annotations

from dataclasses import dataclass

from casty import ApplicationError, Internal, Query, Request


class DeclinedError(ApplicationError):
    pass


@dataclass(frozen=True)
class Receipt:
    number: int
    cents: int
    payment: Pay


@dataclass(frozen=True)
class Pay(Request[Receipt]):
    order: str
    customer: str
    seats: int
    coupon: str = ""


@dataclass(frozen=True)
class Booking:
    first_seat: int
    order: str
    customer: str
    seats: int
    coupon: str = ""


@dataclass(frozen=True)
class Hold(Request[Booking]):
    order: str
    customer: str
    seats: int
    coupon: str = ""


@dataclass(frozen=True)
class PrintTickets(Internal):
    booking: Booking


@dataclass(frozen=True)
class Find(Query[Booking]):
    order: str


@dataclass(frozen=True)
class Audit(Query[tuple[list[Booking], dict[str, int]]]):
    """List the bookings and the totals."""


@dataclass(frozen=True)
class Sold:
    order: str
    customer: str
    seats: int
    coupon: str = ""

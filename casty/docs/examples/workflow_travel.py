"""Two workflows: a saga that books a trip, and an expense approval with reminders.

The job handlers only log what they would do. Replace them with calls to your providers, and pass on
each job's `idempotency_key`.

- `Trip` is a saga. It books the items of a plan in order. If a booking fails, it cancels whatever may have
  been booked.
- `Expense` is an approval. It sends a reminder each day, and expires if nobody decides within three days.

Each job's idempotency key is made from `flow.key`.
"""

import logging
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from casty import ApplicationError, DistributedActorSystem, Job, JobContext
from casty.workflow import Flow, JobFailedError, Workflow

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Book(Job[str]):
    """Book a car, a hotel or a flight, and return the confirmation code."""

    item: str
    trip: str
    idempotency_key: str
    max_attempts = 5


@dataclass(frozen=True)
class Cancel(Job[None]):
    """Cancel a booking. This must succeed even if the booking was never made."""

    item: str
    trip: str
    idempotency_key: str
    max_crashes = None


@dataclass(frozen=True)
class Plan:
    items: list[str]


class Trip(Workflow[Plan, list[str]]):
    """Book every item. If one fails, cancel whatever may have been booked, in reverse order."""

    starts_with = Plan

    @staticmethod
    async def run(flow: Flow) -> list[str]:
        plan = await flow.receive("plan", Plan)
        if len(set(plan.items)) < len(plan.items):  # Steps and keys are named after their items.
            raise ApplicationError(f"the plan {plan.items} repeats an item; list each item once")
        codes: list[str] = []
        to_cancel: list[str] = []
        for item in plan.items:
            booking = Book(item, flow.key, f"trip/{flow.key}/book/{item}")
            try:
                code = await flow.job(f"book {item}", booking)
            except JobFailedError as failure:
                if failure.may_have_acted:
                    to_cancel.append(item)
                if remaining := await cancel_bookings(flow, to_cancel):
                    raise ApplicationError(f"{failure}; could not cancel: {', '.join(remaining)}") from None
                raise
            codes.append(code)
            to_cancel.append(item)
        return codes


async def cancel_bookings(flow: Flow, bookings: list[str]) -> list[str]:
    """Try to cancel every item, in reverse order. Return the items that may still be booked."""
    remaining: list[str] = []
    for item in reversed(bookings):
        cancellation = Cancel(item, flow.key, f"trip/{flow.key}/cancel/{item}")
        try:
            await flow.job(f"cancel {item}", cancellation)
        except JobFailedError:
            remaining.append(item)
    return remaining


@dataclass(frozen=True)
class Mail(Job[None]):
    text: str
    expense: str
    idempotency_key: str


@dataclass(frozen=True)
class Reimburse(Job[None]):
    cents: int
    expense: str
    idempotency_key: str
    max_crashes = None


@dataclass(frozen=True)
class Submit:
    cents: int


@dataclass(frozen=True)
class Decide:
    is_approved: bool


class Expense(Workflow[Submit | Decide, str]):
    """Ask for approval daily for three days, pay if the expense is approved, and report the verdict."""

    starts_with = Submit
    keep_for = timedelta(days=90)

    @staticmethod
    async def run(flow: Flow) -> str:
        claim = await flow.receive("submit", Submit)
        verdict = "expired"
        for day in range(3):
            await notify(flow, f"ask {day}", "please decide")
            decision = await flow.receive(f"decision {day}", Decide, timeout=timedelta(days=1))
            if decision is not None:
                verdict = "approved" if decision.is_approved else "rejected"
                break
        if verdict == "approved":
            await flow.job("reimburse", Reimburse(claim.cents, flow.key, f"expense/{flow.key}/reimburse"))
        await notify(flow, "report", verdict)
        return verdict


async def notify(flow: Flow, step: str, text: str) -> None:
    """Send a mail. If that fails, the history records the error, but the expense is not affected."""
    with suppress(JobFailedError):
        await flow.job(step, Mail(text, flow.key, f"expense/{flow.key}/{step}"))


async def book(job: Book, ctx: JobContext) -> str:
    if job.item == "yacht":
        raise ApplicationError("no yacht is available")
    logger.info("%s", job)
    return f"{job.item}-{job.trip}"


async def log(job: Job[None], ctx: JobContext) -> None:
    logger.info("%s", job)


def setup(system: DistributedActorSystem) -> None:
    Trip.declare(system, "trip")
    Expense.declare(system, "expense")
    system.worker(Book, book)
    system.worker(Cancel, log)
    system.worker(Mail, log)
    system.worker(Reimburse, log)

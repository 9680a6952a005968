"""The messages of a job queue, as actors, workers and operators make them (spec JOB-1). Pure.

They are plain arrays. So a worker in any language can send them, and each leader can run them, also one whose
code lacks the class of the job.
"""

from __future__ import annotations

import math
from itertools import chain
from typing import Any, Final, Literal, NamedTuple, cast

from casty.base.arguments import checked_count, checked_seconds
from casty.replicated.api.jobs import Job
from casty.values.packing import pack, unpack

NAME: Final = "$jobs"
PREFIX: Final = NAME + "/"
"""The key of a queue is the name of its jobs' class on the wire."""

DONE_TYPE: Final = "casty:Done"
FAILED_TYPE: Final = "casty:Failed"
HANDLE_TYPE: Final = "casty:Job"

MARGIN_SECONDS: Final = 5.0
"""The deadline of an attempt is so much later than its timeout, for the way to its worker and back."""

STATUS: Final = pack(["status"])

type Outcome = Literal["done", "rejected", "lost", "failed", "returned", "unreadable"]
"""How an attempt has ended.

done         the data is the result
rejected     the data is an ApplicationError
lost         it has acted, but its result cannot be sent; the data is a text, as for the next three
failed       another attempt may succeed
returned     it has not begun
unreadable   it has not begun, because the worker cannot read the job
"""


class Limits(NamedTuple):
    """The attributes of a job's class, with times in milliseconds."""

    timeout: int
    max_attempts: int | None
    retry_delay: int
    max_retry_delay: int

    @classmethod
    def of(cls, kind: type[Job[Any]]) -> Limits:
        """Raises TypeError or ValueError for a wrong attribute."""

        def millis(name: str) -> int:
            seconds = checked_seconds(f"{kind.__qualname__}.{name}", getattr(kind, name), least=0.001)
            return math.ceil(1000 * seconds)

        if kind.max_attempts is not None:
            checked_count(f"{kind.__qualname__}.max_attempts", kind.max_attempts, least=1, most=1 << 31)
        return cls(millis("timeout"), kind.max_attempts, millis("retry_delay"), millis("max_retry_delay"))


class Entry(NamedTuple):
    """A job in its queue. It never changes."""

    id: bytes
    actor: str
    job: bytes
    context: bytes | None
    takes_done: bool
    takes_failed: bool
    timeout: int
    max_attempts: int | None
    retry_delay: int
    max_retry_delay: int


class Attempt(NamedTuple):
    """A job that a worker has taken."""

    revision: bytes
    """It names the job in its queue. The id may repeat after a restore."""
    serial: int
    """It names this attempt; also those that were given back have one."""
    number: int
    id: bytes
    actor: str
    job: bytes
    context: bytes | None
    timeout: int


class Status(NamedTuple):
    """The answer to "status"."""

    waiting: int
    running: int
    paused: int
    since: int | None
    """The time in milliseconds since which the first job waits for a worker."""
    attempts: int
    """All that were begun since the queue exists."""


def enqueue(*jobs: tuple[bytes, Entry]) -> bytes:
    return pack(["enqueue", *chain.from_iterable(jobs)])


def enqueue_in(receiver: str, message: bytes) -> tuple[bytes, Entry] | None:
    """The stamp and the job if this is a stored `enqueue`, such as the dead letter of a failed job."""
    if not receiver.startswith(PREFIX):
        return None
    fields = cast("list[Any]", unpack(message))
    return (fields[1], Entry(*fields[2])) if fields[0] == "enqueue" else None


def cancel(revision: bytes) -> bytes:
    return pack(["cancel", revision])


def due(revision: bytes) -> bytes:
    return pack(["due", revision])


def take(count: int) -> bytes:
    return pack(["take", count])


def report(attempt: Attempt, outcome: Outcome, data: bytes) -> bytes:
    return pack(["report", attempt.revision, attempt.serial, outcome, data])

"""The interface of jobs: `Job`, what its handler gets, and the messages `Done` and `Failed`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Protocol, Self, cast

from casty.errors import ApplicationError


class Internal:
    """A base class for messages that only replicated actors and their timers may send (ACTOR-79).

    A client or a node that sends one gets NotPermittedError.
    """

    __slots__ = ()


class Job[R]:
    """The base class of work outside the cluster, such as a payment. Its handler returns an R.

    A subclass is a dataclass or a pydantic model. `ctx.enqueue` stores one, and a worker runs it at least once
    (ACTOR-80). Jobs have no order. The attributes below count as they were when the job was enqueued.
    """

    __slots__ = ()

    timeout: ClassVar[float] = 60.0
    """Seconds for one attempt. An async handler is then cancelled; a thread cannot be."""

    max_attempts: ClassVar[int | None] = None
    """After so many attempts the job has failed; None means no limit."""

    retry_delay: ClassVar[float] = 1.0
    """Seconds before the second attempt. Each further pause is twice as long, and all are up to a half shorter
    at random."""

    max_retry_delay: ClassVar[float] = 300.0
    """The longest pause in seconds."""

    if TYPE_CHECKING:
        # As in `Request`: these connect a job with its result, and make R invariant.
        def _enqueued(self) -> tuple[Self, R]: ...
        def _done(self, result: R, /) -> None: ...


class JobOf[J, R](Protocol):
    """A `Job[R]` that is also a J."""

    def _enqueued(self) -> tuple[J, R]: ...
    def _done(self, result: R, /) -> None: ...


class JobHandle(Protocol):
    """A job that was enqueued. Its actor may keep this in its state."""

    @property
    def id(self) -> str:
        """The same as in `JobContext`, `Done` and `Failed`."""
        ...

    def cancel(self) -> None:
        """Prevents further attempts. The actor still gets `Done` or `Failed`, when each attempt has ended or
        has passed its deadline. Undo the job there; otherwise a refund can overtake its payment.

        Raises RuntimeError in a query, in another actor, and outside `receive`.
        """

    @property
    def is_over(self) -> bool:
        """Whether the actor will get no further message about this job."""
        ...


@dataclass(frozen=True, slots=True)
class JobContext:
    """Passed to the handler of a job with each attempt."""

    id: str
    """A UUID for the idempotency key of a provider. It is the same in each attempt, and after a restore
    (ACTOR-82)."""
    attempt: int
    """1 for the first."""
    actor: str
    """The name of the actor that has enqueued the job, with its key."""


type Handler[J, R] = Callable[[J, JobContext], Awaitable[R] | R]
"""An async function, or a plain one that runs in a thread."""


@dataclass(frozen=True)
class Done[J](Internal):
    """A job of this actor has succeeded. The actor gets exactly one `Done` or `Failed` for each job (ACTOR-81).

    Its class takes them if `Done[Charge]` and `Failed[Charge]` are among the types of its messages.
    """

    job: J
    result: object
    """What the handler has returned; `result_of` knows its type."""
    id: str
    """The same as in `JobContext`."""

    def result_of[R](self, job: Job[R]) -> R:
        """The result, with the type that this job has declared: `case Done(Charge() as job):`."""
        return cast("R", self.result)


@dataclass(frozen=True)
class Failed[J](Internal):
    """A job of this actor has ended without success. Each attempt has ended, or has passed its deadline."""

    job: J
    error: ApplicationError
    """What the handler has raised. For every other reason it is of the base class, with a text."""
    may_have_acted: bool
    """False only if each attempt has ended with an ApplicationError, or if none has begun."""
    id: str
    """The same as in `JobContext`."""

"""The public job API: `Job`, `JobContext`, `JobHandle`, and the messages `Done` and `Failed`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Protocol, Self, cast

from casty.errors import ApplicationError

_RENAMED_SETTINGS = {"pause": "retry_delay", "pause_max": "max_retry_delay"}


def reject_renamed_settings(cls: type) -> None:
    """Raise TypeError if a job class uses the old name of a setting, which would be silently ignored."""
    for old, new in _RENAMED_SETTINGS.items():
        if type(getattr(cls, old, None)) in (int, float):
            raise TypeError(f"{cls.__qualname__}.{old} was renamed in Casty 0.4; set {new} instead")


class Internal:
    """A base class for messages that only replicated actors and their timers may send (ACTOR-79).

    Sending such a message from a client or a node raises `NotPermittedError`.
    """

    __slots__ = ()


class Job[R]:
    """Base class for background work with side effects, such as charging a credit card.

    A subclass must be a dataclass or a pydantic model. `R` is the return type of its handler. An actor
    stores a job with `ctx.enqueue`, and a worker runs it at least once (ACTOR-80). Jobs run in no
    particular order. Failed attempts are retried with exponential backoff and jitter.

    Override the class attributes to configure timeouts and retries. Each job keeps the settings that were
    in effect when it was enqueued.

    Example:
        >>> from dataclasses import dataclass
        >>> from casty import Job
        >>> @dataclass
        ... class Charge(Job[str]):
        ...     cents: int
        ...     max_attempts = 5
        ...     retry_delay = 2.0
        >>> Charge(1250)
        Charge(cents=1250)
    """

    __slots__ = ()

    timeout: ClassVar[float] = 60.0
    """The time limit for each attempt, in seconds.

    An async handler that exceeds the limit is canceled. A synchronous handler keeps running, because its
    thread cannot be interrupted.
    """

    max_attempts: ClassVar[int | None] = None
    """The number of attempts after which the job fails, or `None` to retry indefinitely."""

    retry_delay: ClassVar[float] = 1.0
    """Seconds before the first retry. The delay doubles with each retry; jitter shortens it by up to half."""

    max_retry_delay: ClassVar[float] = 300.0
    """The maximum delay between two attempts, in seconds."""

    def __init_subclass__(cls, **kwargs: object) -> None:
        super().__init_subclass__(**kwargs)
        reject_renamed_settings(cls)

    if TYPE_CHECKING:
        # As in `Request`: these connect a job with its result, and make R invariant.
        def _enqueued(self) -> tuple[Self, R]: ...
        def _done(self, result: R, /) -> None: ...


class JobOf[J, R](Protocol):
    """A `Job[R]` that is also of the type `J`. Used only for type checking."""

    def _enqueued(self) -> tuple[J, R]: ...
    def _done(self, result: R, /) -> None: ...


class JobHandle(Protocol):
    """A handle to an enqueued job. The actor that enqueued the job can store the handle in its state."""

    @property
    def id(self) -> str:
        """The job's id, which also appears in `JobContext`, `Done` and `Failed`."""
        ...

    def cancel(self) -> None:
        """Prevent further attempts to run the job.

        The actor still receives `Done` or `Failed` once every attempt has finished or passed its deadline.
        Wait for that message before compensating; otherwise a refund could overtake its payment.

        Raises:
            RuntimeError: Called in a query, from another actor, or outside `receive`.
        """

    @property
    def is_done(self) -> bool:
        """Whether the actor will get no further message about this job."""
        ...


@dataclass(frozen=True, slots=True)
class JobContext:
    """Information about the current attempt, passed to a job's handler."""

    id: str
    """A UUID to use as an idempotency key. It is stable across attempts and backup restores (ACTOR-82)."""
    attempt: int
    """The attempt number, starting at 1."""
    actor: str
    """The full name of the actor that enqueued the job, such as "order/42"."""


type Handler[J, R] = Callable[[J, JobContext], Awaitable[R] | R]
"""A job handler: an async function, or a regular function, which runs in a thread."""


@dataclass(frozen=True)
class Done[J](Internal):
    """The message that an actor receives when one of its jobs succeeds.

    Each job produces exactly one `Done` or `Failed` (ACTOR-81). To receive them for a job class `Charge`,
    include `Done[Charge]` and `Failed[Charge]` in the actor's message type.
    """

    job: J
    """The job that succeeded."""
    result: object
    """The handler's return value. Use `result_of` to get it with its static type."""
    id: str
    """The job's id, equal to `JobContext.id`."""

    def result_of[R](self, job: Job[R]) -> R:
        """Return `result` with the static type that the job declares.

        Args:
            job: This message's job, narrowed by a pattern such as `case Done(Charge() as job)`.

        Returns:
            The handler's return value.
        """
        return cast("R", self.result)


@dataclass(frozen=True)
class Failed[J](Internal):
    """The message that an actor receives when one of its jobs fails permanently or is canceled.

    By then, every attempt has either finished or passed its deadline.
    """

    job: J
    """The job that failed."""
    error: ApplicationError
    """The `ApplicationError` that the handler raised.

    If the job failed for another reason, this is a generic `ApplicationError` that describes the failure.
    """
    may_have_acted: bool
    """Whether the job may have had side effects.

    This is False only if no attempt started, or if every attempt raised `ApplicationError`.
    """
    id: str
    """The job's id, equal to `JobContext.id`."""

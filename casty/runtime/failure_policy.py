"""Decides what an exception from an actor's code means for that actor. Pure.

`Cell` and `SupervisedCell` carry the decisions out.
"""

import asyncio
from enum import Enum, auto
from typing import Any, cast

from casty.actor import Actor, Restart
from casty.base.exceptions import EXIT_EXCEPTIONS, is_cancelled, is_torn_down, leaves_of
from casty.errors import (
    ActorFailedError,
    ActorUnavailableError,
    ApplicationError,
    ApplyError,
    AskTimeoutError,
    ChangeRefusedError,
    CommitUncertainError,
    NotExecutedError,
    ProtocolError,
    ResultLostError,
    SerializationError,
    StorageError,
    WaitTimeoutError,
)


class Cause(Enum):
    """Why an exception has left an actor's code."""

    TORN_DOWN = auto()
    """The coroutine is being destroyed, and cannot await any more."""
    CANCELLED = auto()
    """The task was cancelled, by `kill` or by the event loop's shutdown. The stop hooks still run."""
    EXITING = auto()
    """The program is exiting, so no more hooks are called."""
    FAILED = auto()
    """The code has raised an ordinary exception, to which `on_error` and supervision apply."""


def cause_of(exc: BaseException, task: asyncio.Task[Any] | None) -> Cause:
    """Classify an exception that was caught in `task`, the task of an actor."""
    if is_torn_down(exc, task):
        return Cause.TORN_DOWN
    if is_cancelled(exc):
        return Cause.CANCELLED
    return Cause.EXITING if isinstance(exc, EXIT_EXCEPTIONS) else Cause.FAILED


def overrides(kind: type[Actor[Any]], hook: str) -> bool:
    """Return whether an actor class defines the hook with this name."""
    return getattr(kind, hook) is not getattr(Actor, hook)


def survives_by_default(exc: BaseException, kind: type[Actor[Any]], parent: type[Actor[Any]] | None) -> bool:
    """Return whether an actor of the class `kind` runs on after `exc`, if it has no strategy (ACTOR-20).

    An actor that would be replaced must not resume instead. It may rely on the new instance to reload its
    state after a command with an unknown outcome, or to set its timers again. Its parent, of the class
    `parent`, may be waiting to spawn such a replacement.
    """
    if overrides(kind, "on_error") or (parent is not None and overrides(parent, "on_child_stopped")):
        return False
    return _is_failed_call(exc)


def longest_backoff(strategy: Restart, failures: int) -> float | None:
    """Return the longest delay before a restart after this many recent failures, or None if there is none."""
    if failures > strategy.times:
        return None
    if failures == 1:
        return 0.0
    return min(strategy.delay * 2.0 ** min(failures - 2, 64), strategy.max_delay)


FAILED_CALL_ERRORS = (
    ActorFailedError,
    ActorUnavailableError,
    ApplyError,
    AskTimeoutError,
    ChangeRefusedError,
    CommitUncertainError,
    NotExecutedError,
    ProtocolError,
    ResultLostError,
    WaitTimeoutError,
)
"""The errors of a call whose other side failed, was unavailable or did not answer (ACTOR-20).

Casty's other errors say that the call itself was wrong, or that the caller has lost its lease or its node.
An actor must not run on after those. An actor that was not found counts as unavailable.
"""


def _is_failed_call(exc: BaseException) -> bool:
    """Return whether `exc` only says that calls have failed, so that an actor may run on (ACTOR-20)."""
    return all(issubclass(type(error), FAILED_CALL_ERRORS) or _is_refusal(error) for error in leaves_of(exc))


def _is_refusal(error: BaseException) -> bool:
    """Return whether a node has refused a call that may well be right, and may succeed after a deploy."""
    if issubclass(type(error), SerializationError):
        # A value that cannot even be encoded is a bug of the actor, and no deploy of other nodes will help.
        return cast("SerializationError", error).is_refusal
    return is_due_to_halt(error)  # the actors of a halted member keep running


def is_due_to_halt(error: BaseException) -> bool:
    """Return whether a call has failed because this member's apply callback has halted (ACTOR-138).

    The halt has logged the callback's traceback. Repeating it for each failed call would flood the log.
    """
    if type(error) is CommitUncertainError:
        return error.effect == "yes" and error.__cause__ is not None
    return type(error) is StorageError and error.effect == "no"


def rejection_in(exc: BaseException) -> ApplicationError | None:
    """Return the application error with which `exc` rejects an ask, or None if it is a failure (ACTOR-77).

    Of a task group's errors, the caller gets the first, as it would from `gather`.
    """
    if issubclass(type(exc), ApplicationError):
        return cast("ApplicationError", exc)
    errors = [leaf.__cause__ if type(leaf) is ApplyError else leaf for leaf in leaves_of(exc)]
    if all(issubclass(type(error), ApplicationError) for error in errors):
        return cast("ApplicationError", errors[0])
    return None

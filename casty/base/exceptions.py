"""Makes any exception of user code safe to log, raise or send."""

from __future__ import annotations

import asyncio
from traceback import TracebackException
from types import TracebackType
from typing import Any, NoReturn

from casty.base.text import text_of as text_of
from casty.errors import ActorFailedError

type ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]
"""The `exc_info` of a log call."""

LINE_MAX = 200
"""How many characters of an exception a log line shows; the traceback has the rest."""

EXIT_EXCEPTIONS = (KeyboardInterrupt, SystemExit)
"""Exceptions that asyncio raises out of its event loop, so that the program ends."""


def safe_exception(exc: BaseException) -> BaseException:
    """`exc`, or a RuntimeError in its place if its class makes its traceback or cause unreadable."""
    try:
        _ = exc.__class__, exc.__traceback__, exc.__cause__, exc.__context__
    except BaseException as error:
        return RuntimeError(f"{type(exc).__name__}, which cannot be read ({type(error).__name__})")
    return exc


def for_log(exc: BaseException | None) -> ExcInfo | None:
    """The `exc_info` for a log line. If the exception cannot be printed, another takes its place."""
    if exc is None:
        return None
    trace = exc.__traceback__
    try:
        # Format and encode it as a log file does. An exception may hold half a surrogate pair, or raise in
        # `bool`.
        "".join(TracebackException(type(exc), exc, trace, compact=True).format()).encode()
    except BaseException:
        exc = RuntimeError(line_of(exc))
    return type(exc), exc, trace  # a tuple, because `logging` ignores an exception that is false


def is_cancelled(exc: BaseException) -> bool:
    """Whether `exc` is the cancellation of the running task.

    If this task was not cancelled, the CancelledError comes from an inner task and is an ordinary failure.
    """
    if not isinstance(exc, asyncio.CancelledError):
        return False
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def is_torn_down(exc: BaseException, task: asyncio.Task[Any] | None) -> bool:
    """Whether the coroutine of `task` was closed from outside, so that it must not `await` any more.

    A GeneratorExit that the actor's own code raised is an ordinary failure.
    """
    if not isinstance(exc, GeneratorExit):
        return False
    try:
        return asyncio.current_task() is not task
    except RuntimeError:
        return True  # no event loop is running


def raise_from_loop(exc: BaseException) -> None:
    """Raises an exception that ends the program from the event loop, in its next iteration, not in the
    caller."""
    asyncio.get_running_loop().call_soon(_raise, exc)


def _raise(exc: BaseException) -> NoReturn:
    raise exc


def for_asker(exc: BaseException, node_id: str | None, actor: str, message_type: str) -> ActorFailedError:
    """The error that an asker gets: equal on every node. On this node, `__cause__` is the original."""
    error = ActorFailedError(type(exc).__name__, text_of(exc), node_id, actor, message_type)
    error.__cause__ = exc
    return error


def for_actor(exc: BaseException) -> Exception:
    """`exc` for a hook. Hooks expect an Exception, so any other BaseException is wrapped in a RuntimeError."""
    if isinstance(exc, Exception):
        return exc
    wrapped = RuntimeError(f"{type(exc).__name__} left the actor's code: {text_of(exc)}")
    wrapped.__cause__ = exc
    return wrapped


def line_of(thing: object) -> str:
    """The `repr` of an object as one line of limited length, for log lines and error texts."""
    text = text_of(thing, repr).replace("\n", "\\n")
    return text if len(text) <= LINE_MAX else f"{text[:LINE_MAX]}…"

"""Helpers for completing futures that may already be done, and for ending calls that have failed."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn, cast


def resolve[T](future: asyncio.Future[T], result: T) -> None:
    """Set the future's result unless it is already done."""
    if not future.done():
        future.set_result(result)


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Set the future's exception unless it is already done."""
    if not future.done():
        future.set_exception(error)
        future.exception()  # suppress asyncio's "exception was never retrieved" message


def settle(key: object, outcome: object) -> None:
    """Set a result or an exception on the future passed as `key`, unless `key` is None or already done."""
    future = cast("asyncio.Future[object] | None", key)
    if future is None or future.done():
        return
    if isinstance(outcome, BaseException):
        fail(future, outcome)
    else:
        future.set_result(outcome)


async def raise_after_yield(error: Exception) -> NoReturn:
    """Let other tasks run, and then raise `error`. Use this wherever a public call fails without waiting.

    Otherwise, a caller that retries without sleeping would block the event loop, and with it the tasks that
    could remove the cause of the error (ACTOR-4). For a send that becomes a dead letter, use `Host.drop`.
    """
    await asyncio.sleep(0)
    raise error


async def result_or_error[T](work: Callable[[], Awaitable[T]]) -> T | Exception:
    """Await `work()`, and return its result or the exception that it raised.

    Use this for a task whose creator handles its failure. Error trackers such as Sentry install a task factory
    that reports every exception that leaves a task as unhandled.
    """
    try:
        return await work()
    except Exception as error:
        return error

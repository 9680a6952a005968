"""Ends futures whose callers may have been cancelled or have timed out."""

from __future__ import annotations

import asyncio
from typing import Any, cast


def resolve[T](future: asyncio.Future[T], result: T) -> None:
    """Sets the result, unless the future is done."""
    if not future.done():
        future.set_result(result)


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Sets the error, unless the future is done. asyncio does not log it if no task awaits the future."""
    if not future.done():
        future.set_exception(error)
        future.exception()


def settle(key: object, outcome: object) -> None:
    """Ends a call with a result or an exception. `key` is its future, or None if there is no caller."""
    future = cast("asyncio.Future[object] | None", key)
    if future is None or future.done():
        return
    if isinstance(outcome, BaseException):
        fail(future, outcome)
    else:
        future.set_result(outcome)

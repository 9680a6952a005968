"""Fails a test when an actor fails and there is no caller to receive the error."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass

from casty.base.exceptions import line_of, message_of
from casty.errors import (
    ActorFailedError,
    ActorUnavailableError,
    CastyError,
    NotExecutedError,
    SystemStoppedError,
)

TRACEBACKS_MAX = 1024
"""How many recent exceptions of replicated actors are kept for their tracebacks."""


@dataclass(eq=False)
class _Expectation:
    error_type: type[BaseException] | tuple[type[BaseException], ...]
    pattern: re.Pattern[str]
    errors: list[BaseException]


# Not a context variable: actors run in their own tasks, often on other simulated nodes.
_expectations: list[_Expectation] = []


@contextmanager
def expect_failure(
    error_type: type[BaseException] | tuple[type[BaseException], ...], *, match: str = "", required: bool = True
) -> Generator[list[BaseException]]:
    """Expect actors to fail in the background during a `with` block.

    In virtual time, a test normally fails if an actor raises while handling a timer, a one-way message or a
    job's result. Inside the block, matching exceptions are collected instead. The block does not wait for
    them. Use this context manager in a test, in a fixture, or around `run` or `run_with_faults`.

    Args:
        error_type: The class of the expected exception, or a tuple of classes.
        match: A regular expression to search for in the exception's text.
        required: Whether at least one matching failure must occur.

    Returns:
        A context manager that yields the list to which matching exceptions are appended.

    Raises:
        AssertionError: A failure is required, but none occurred before the block ended.

    Example:
        >>> import asyncio
        >>> from casty import Actor, ActorSystem
        >>> from casty.testing import expect_failure, run
        >>> class Divider(Actor[int]):
        ...     async def receive(self, msg, ctx):
        ...         ctx.reply(1 / msg)
        >>> async def main():
        ...     async with ActorSystem() as system:
        ...         divider = await system.spawn(Divider)
        ...         with expect_failure(ZeroDivisionError) as errors:
        ...             await divider.send(0)
        ...             await asyncio.sleep(1)
        ...         return len(errors)
        >>> run(main)
        1
    """
    expectation = _Expectation(error_type, re.compile(match), [])
    _expectations.append(expectation)
    try:
        yield expectation.errors
    finally:
        _expectations.remove(expectation)
    if required and not expectation.errors:
        wanted = repr(error_type)
        if match:
            wanted += f" matching {match!r}"
        raise AssertionError(
            f"no actor failed with {wanted}; if the failure comes later, "
            "wait for it inside the block with cluster.advance() or asyncio.sleep()"
        )


def is_caused_by_fault(error: CastyError) -> bool:
    """Return whether `error` could have been caused by a node or network failure.

    Such errors indicate either that the outcome is unknown or that a retry may succeed.
    """
    if error.effect == "maybe":
        return not isinstance(error, ActorFailedError)
    return isinstance(error, NotExecutedError | ActorUnavailableError)


class FailureMonitor:
    """The `FailureObserver` that all simulated nodes of one test share."""

    def __init__(self) -> None:
        self.pending: AssertionError | None = None
        """The error that `check` will raise."""
        self._has_failed = False
        self._exceptions: dict[tuple[str | None, str], BaseException] = {}

    def check(self) -> None:
        """Raise an error for the first unexpected actor failure, if there was one.

        The error is raised only once, so that the test's teardown can still run.
        """
        __tracebackhide__ = True
        error = self.pending
        self.pending = None
        if error is not None:
            raise error

    def actor_failed(self, address: str, error: BaseException) -> None:
        # Calls in flight fail whenever a test stops a node or shuts down. That is not a bug in the caller.
        if isinstance(error, SystemStoppedError):
            return
        if isinstance(error, CastyError) and is_caused_by_fault(error):
            return
        self._link_cause(error)
        self._report(address, error)

    def transaction_raised(self, address: str, summary: str, error: BaseException) -> None:
        self._link_cause(error)
        self._exceptions[address, summary] = error
        if len(self._exceptions) > TRACEBACKS_MAX:
            del self._exceptions[next(iter(self._exceptions))]

    def message_failed(self, address: str, summary: str) -> None:
        error = self._exceptions.get((address, summary))
        if error is None:  # `receive` did not raise; for example, the message exceeded a limit
            error_type, _, text = summary.partition(": ")
            error = ActorFailedError(error_type, text)
        self._report(address, error)

    def _link_cause(self, error: BaseException) -> None:
        """Attach the exception raised inside a replicated actor as the cause of the error from `ask`."""
        if isinstance(error, ActorFailedError) and error.__cause__ is None:
            summary = error.error_type
            if error.message:
                summary += f": {error.message}"
            error.__cause__ = self._exceptions.get((error.actor, summary))

    def _report(self, address: str, error: BaseException) -> None:
        for expectation in reversed(_expectations):
            if isinstance(error, expectation.error_type) and expectation.pattern.search(message_of(error)):
                expectation.errors.append(error)
                return
        if self._has_failed:
            return
        self._has_failed = True
        self.pending = AssertionError(
            f"actor {address} failed in the background with {line_of(error)}; "
            f"if the test intends this, use `with casty.testing.expect_failure({type(error).__name__}):`"
        )
        self.pending.__cause__ = error

"""Fails a test when an actor fails and there is no caller to receive the error."""

import re
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

from casty.base.exceptions import leaves_of, line_of, message_of
from casty.errors import (
    ActorFailedError,
    ActorUnavailableError,
    AskTimeoutError,
    CommitUncertainError,
    LeaseLostError,
    NotExecutedError,
    ProtocolError,
    StorageError,
    SystemStoppedError,
    WaitTimeoutError,
)

TRACEBACKS_MAX = 1024
"""How many recent exceptions of actors are kept, to become the cause of an error that crossed the network."""

FAULT_ERRORS = (
    ActorUnavailableError,
    AskTimeoutError,
    CommitUncertainError,
    LeaseLostError,
    NotExecutedError,
    ProtocolError,
    StorageError,
    SystemStoppedError,
)
"""The errors that calls in flight get whenever a test stops a node, or breaks a disk or a link."""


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


class FailureMonitor:
    """The `FailureObserver` that all simulated nodes of one test share."""

    def __init__(self) -> None:
        self.pending: AssertionError | None = None
        """The error that `check` will raise."""
        self.faults: Literal["none", "scripted", "random"] = "scripted"
        """Which faults the test may inject. Random ones also explain ambiguous errors."""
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

    def excuse(self, error: BaseException) -> bool:
        """Decide whether faults explain an exception, or all exceptions in a group.

        Two errors are ambiguous, because a bug causes them just as well: a wait for a lease that timed out, and
        the failure of an actor that got one of FAULT_ERRORS, as it would from a misspelled `lookup`.
        """
        return self.faults != "none" and all(map(self._excuse_one, leaves_of(error)))

    def _excuse_one(self, error: BaseException) -> bool:
        if isinstance(error, FAULT_ERRORS):
            return True
        self._link_cause(error)
        if self.faults != "random":
            return False
        if isinstance(error, ActorFailedError) and error.effect == "maybe":
            return error.__cause__ is not None and self.excuse(error.__cause__)
        return isinstance(error, WaitTimeoutError)

    def actor_failed(self, address: str, error: BaseException) -> None:
        if not self.excuse(error):
            self._report(address, error)

    def ask_failed(self, error: ActorFailedError) -> None:
        # The address is left out, because the caller of a distributed actor knows it by another one.
        if error.__cause__ is not None:
            self._remember(None, _summary_of(error), error.__cause__)

    def transaction_raised(self, address: str, summary: str, error: BaseException) -> None:
        self._remember(address, summary, error)

    def _remember(self, address: str | None, summary: str, error: BaseException) -> None:
        self._link_cause(error)
        self._exceptions.pop((address, summary), None)  # so that a repeated exception counts as recent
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
        """Attach a remote or replicated actor's own exception as the cause of the error from `ask`."""
        if isinstance(error, ActorFailedError) and error.__cause__ is None:
            summary = _summary_of(error)
            error.__cause__ = self._exceptions.get(
                (error.actor, summary), self._exceptions.get((None, summary))
            )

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


def _summary_of(error: ActorFailedError) -> str:
    """Return the class name and text of an actor's exception, which is all that crosses the network."""
    return f"{error.error_type}: {error.message}" if error.message else error.error_type

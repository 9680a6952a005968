"""Records why an actor stopped and how many messages were lost, for its parent and the log."""

import logging
from typing import NamedTuple

from casty.base.exceptions import for_actor, line_of


class Fault(NamedTuple):
    """An exception from actor code and where it was raised, such as "on_stop" or "receive of Deposit"."""

    error: BaseException
    where: str


class StopReport:
    """Records what went wrong while an actor stopped: exceptions, cancellation and unhandled messages."""

    __slots__ = ("_faults", "asks", "cause", "interrupted", "messages")

    def __init__(self) -> None:
        self.messages = 0
        """The number of queued sends that were discarded."""
        self.asks = 0
        """The number of asks that never got a reply."""
        self.cause: Exception | None = None
        """The exception that stopped the actor, for its parent; None after a requested stop."""
        self.interrupted: str | None = None
        """What the actor was doing when its task was cancelled from outside."""
        self._faults: list[Fault] = []

    def add_cause(self, fault: Fault) -> None:
        """Record the exception that caused the actor to stop."""
        if self.cause is None:
            self.cause = for_actor(fault.error)
        self.add_fault(fault)

    def add_fault(self, fault: Fault) -> None:
        """Record an exception for the log, without making it the cause of the stop."""
        if all(fault.error is not known.error for known in self._faults):
            self._faults.append(fault)

    @property
    def level(self) -> int:
        """The log level: ERROR after a fault, WARNING after an interruption, DEBUG after a requested stop."""
        if self._faults:
            return logging.ERROR
        return logging.DEBUG if self.interrupted is None else logging.WARNING

    def text(self, *, was_started: bool) -> str:
        """Format the report as a log message. The caller prepends the actor's name."""
        what = "stopped" if was_started else "did not start"
        if self._faults:
            what += ": " + self.faults_text()
        elif self.interrupted is not None:
            what += f": its task was cancelled in {self.interrupted}"
        return f"{what}; messages discarded: {self.messages}, asks refused: {self.asks}"

    def faults_text(self) -> str:
        """Summarize the recorded exceptions in one line."""
        return ", then ".join(f"{line_of(error)} in {where}" for error, where in self._faults)

    @property
    def traceback(self) -> BaseException | None:
        """The exception to log with a traceback, or an exception group if several were recorded."""
        errors = [fault.error for fault in self._faults]
        if len(errors) > 1:
            return BaseExceptionGroup("an actor failed more than once", errors)
        return errors[0] if errors else None

"""The record of a run: every call, stop, finished job and warning."""

import asyncio
import itertools
import logging
import math
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from casty.testing.sim.clock import Clock
from casty.types import DeadLetter
from tests.simulation.graceful_stops.plan import Traffic


@dataclass(frozen=True)
class Message:
    number: int
    """The index of the message's call in `History.calls`."""
    payload: bytes


@dataclass
class Call:
    """One call by the application, and what came of it."""

    number: int
    traffic: Traffic
    sender: str
    receiver: str | None
    """The receiver's node, if the receiver is an ordinary actor."""
    stream: object | None
    """Calls with the same stream must be handled in order."""
    is_from_on_stop: bool
    began_at: float
    returned_at: float = math.inf
    error: Exception | None = None
    dead_letter: DeadLetter | None = None
    dead_letter_at: float = math.inf
    was_refused_by_receiver: bool = False
    """Whether the message reached the receiver's node, and became a dead letter there."""
    was_rejected_by_log: bool = False
    """Whether `append_command` returned False."""
    handled: list[int] = field(default_factory=list[int])
    """Each time that the message was handled, as a position among all the messages handled in the run."""
    handled_at: float = math.inf
    replied_at: float | None = None
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    """The event loop of the sender's process."""

    def __str__(self) -> str:
        origin = " in on_stop" if self.is_from_on_stop else ""
        receiver = f" to {self.receiver}" if self.receiver else ""
        return (
            f"call {self.number}, a {self.traffic} from {self.sender}{origin}{receiver} "
            f"at {self.began_at:.4f} s ({self.error or self.dead_letter or 'no error'})"
        )

    @property
    def has_returned(self) -> bool:
        return self.returned_at < math.inf

    @property
    def has_failed(self) -> bool:
        """Whether the application was told that the call has failed, or may have failed."""
        return self.error is not None or self.dead_letter is not None or self.was_rejected_by_log

    @property
    def was_accepted(self) -> bool:
        return self.has_returned and not self.has_failed


@dataclass
class Stop:
    """The graceful stop of a node or client, and its restart."""

    process: str
    began_at: float
    restarted_at: float = math.inf
    is_quiet: bool = False
    """Whether all traffic had ended before the stop."""


class FinishedJob(NamedTuple):
    number: int
    """The number of the call that enqueued the job."""
    id: str
    actor: str


class LogLine(NamedTuple):
    at: float
    level: int
    text: str
    node: str | None
    peer: str | None


class History(logging.Handler):
    """Records what happens in a run. As a logging handler, it also collects Casty's warnings and errors."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(logging.WARNING)
        self.calls: list[Call] = []
        self.stops: list[Stop] = []
        self.finished_jobs = Counter[FinishedJob]()
        """The number of times that each job's handler has run to its end."""
        self.hung_hosts: list[str] = []
        """The nodes on which the handler of a distributed actor has hung on purpose."""
        self.log: list[LogLine] = []
        self._clock = clock
        self._positions = itertools.count()

    @property
    def now(self) -> float:
        """The virtual time, which is the same for all processes."""
        return self._clock.now

    def emit(self, record: logging.LogRecord) -> None:
        fields = vars(record)
        line = LogLine(self.now, record.levelno, record.getMessage(), fields.get("node"), fields.get("peer"))
        self.log.append(line)

    def record_handled(self, number: int) -> None:
        call = self.calls[number]
        call.handled.append(next(self._positions))
        call.handled_at = self.now

    def record_dead_letter(self, letter: DeadLetter) -> None:
        assert isinstance(letter.message, Message)
        call = self.calls[letter.message.number]
        call.dead_letter = letter
        call.dead_letter_at = self.now
        is_on_sender = call.loop is asyncio.get_running_loop()
        call.was_refused_by_receiver = not is_on_sender or call.receiver == call.sender

    def stops_between(self, process: str | None, start: float, end: float) -> list[Stop]:
        """Return the stops during which a process was stopping or down at any time from `start` to `end`."""
        own = [stop for stop in self.stops if stop.process == process]
        return [stop for stop in own if stop.began_at <= end and start <= stop.restarted_at]

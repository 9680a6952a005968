"""The events of an input: frames, unreadable bytes, and connections that open and close."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from conformance.trace.record import Closed, Fate, Marked, Opened, Raw, Record, Sent
from conformance.wire.frame import Frame
from conformance.wire.message import Message, decode
from conformance.wire.problem import PayloadError

EXCERPT_BYTES = 64
"""The most bytes that `Trouble` keeps for display."""


@dataclass(slots=True)
class Seen:
    """One frame, with time, sender, receiver and its offset in the stream of its direction."""

    time: float
    connection: int
    source: str | None
    target: str | None
    frame: Frame
    offset: int
    number: int = 0
    fate: Fate = "passed"
    detail: str = ""
    actors: tuple[str, ...] = ()
    """The addresses of the actors that the frame concerns, as found by `ActorTracker`."""
    _decoded: Message | PayloadError | None = field(default=None, repr=False, compare=False)
    _size: int | None = field(default=None, repr=False, compare=False)

    @property
    def size(self) -> int:
        """The size of the frame when it was sent, in bytes."""
        return self.frame.size if self._size is None else self._size

    def redact(self, frame: Frame) -> None:
        """Replaces the frame by one with hidden fields. `size` does not change."""
        self._size = self.size
        self.frame = frame
        self._decoded = None
        # An address may itself be sensitive, so keep only the one that the header shows anyway.
        self.actors = tuple(actor for actor in self.actors if actor.encode() == frame.name)

    @property
    def decoded(self) -> Message | PayloadError:
        """The message, or the error in the payload. Decodes it on first use."""
        if self._decoded is None:
            try:
                self._decoded = decode(self.frame)
            except PayloadError as error:
                self._decoded = error
        return self._decoded


@dataclass(slots=True)
class Trouble:
    """Bytes that are not a frame: what was expected, what was found, and how reading continues (`next`).

    `data` is an excerpt that begins at `offset`. `start` and `end` mark the wrong bytes in it.
    """

    time: float
    connection: int
    source: str | None
    target: str | None
    offset: int
    expected: str
    got: str
    data: bytes = b""
    start: int = 0
    end: int = 0
    next: str = ""
    serious: bool = True
    """False for information, such as a connection that began before the capture."""
    text: str = ""
    """The line, if the input is text. `start` and `end` are then columns."""


type Event = Seen | Trouble | Opened | Closed | Marked


def records(events: Iterable[Event]) -> Iterator[Record]:
    """The events as records of a trace."""
    for event in events:
        match event:
            case Seen():
                yield Sent(
                    event.time,
                    event.connection,
                    event.source,
                    event.target,
                    event.frame,
                    event.fate,
                    event.detail,
                )
            case Trouble():
                problem = f"offset {event.offset}: expected {event.expected}, got {event.got}"
                yield Raw(event.time, event.connection, event.source, event.target, event.data, problem)
            case _:
                yield event

"""The events of an input: frames, unreadable bytes, and connections that open and close."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from conformance.trace.record import Closed, Fate, Marked, Opened, Raw, Record, Sent
from conformance.wire.frame import Frame
from conformance.wire.message import Message, decode
from conformance.wire.problem import PayloadError

EXCERPT_BYTES = 64
"""The maximum length of the excerpt that a `BadBytes` event keeps for display."""
TLS_RECORD = "a TLS record"
"""The value of `BadBytes.got` for encrypted data."""


@dataclass(slots=True)
class FrameEvent:
    """A frame in the input, with its time, sender, receiver and byte offset in the sender's stream."""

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
    is_heartbeat: bool = False
    """Whether the frame is a heartbeat or the successful response to one, as found by `HeartbeatTracker`."""
    _decoded: Message | PayloadError | None = field(default=None, repr=False, compare=False)
    _size: int | None = field(default=None, repr=False, compare=False)

    @property
    def size(self) -> int:
        """The frame's size on the wire in bytes, before any redaction."""
        return self.frame.size if self._size is None else self._size

    def redact(self, frame: Frame) -> None:
        """Replace the frame with a redacted copy, keeping the original `size`."""
        self._size = self.size
        self.frame = frame
        self._decoded = None
        # An address may itself be sensitive, so keep only the one that the header shows anyway.
        self.actors = tuple(actor for actor in self.actors if actor.encode() == frame.name)

    def narrowed(self, part: Message, actor: str) -> FrameEvent:
        """Return the event as a filter would see it if the frame held only one of its requests."""
        return replace(self, actors=(actor,) if actor else (), _decoded=part)

    @property
    def decoded(self) -> Message | PayloadError:
        """The decoded message, or the error if the payload is invalid. It is computed on first use."""
        if self._decoded is None:
            try:
                self._decoded = decode(self.frame)
            except PayloadError as error:
                self._decoded = error
        return self._decoded


@dataclass(slots=True)
class BadBytes:
    """A region of the input that could not be read as a frame.

    `expected` and `got` describe the problem, and `next` says how reading continues. `data` is an excerpt
    starting at `offset`, within which `start` and `end` delimit the offending bytes.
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
    """False if the event is only informational, as when a connection predates the capture."""
    text: str = ""
    """The offending line, if the input is text. `start` and `end` are then column numbers."""

    @property
    def is_tls(self) -> bool:
        """Whether the bytes are encrypted. `TlsReporter` reports those, so the output formats omit them."""
        return self.got == TLS_RECORD


type Event = FrameEvent | BadBytes | Opened | Closed | Marked


def records(events: Iterable[Event]) -> Iterator[Record]:
    """Convert events to the record types of the conformance suite's traces."""
    for event in events:
        match event:
            case FrameEvent():
                yield Sent(
                    event.time,
                    event.connection,
                    event.source,
                    event.target,
                    event.frame,
                    event.fate,
                    event.detail,
                )
            case BadBytes():
                problem = f"offset {event.offset}: expected {event.expected}, got {event.got}"
                yield Raw(event.time, event.connection, event.source, event.target, event.data, problem)
            case _:
                yield event

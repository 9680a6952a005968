"""Recognizes TLS connections, which wire-dump cannot decrypt, and tells the user about them."""

import re
from typing import Final

from wire_dump.read.events import BadBytes, Event
from wire_dump.terminal import complain

TLS_PREFIX_BYTES: Final = 3
"""The number of bytes needed to recognize a TLS record: its content type and its protocol version."""
_PREFIX: Final = re.compile(rb"[\x14-\x17]\x03[\x01-\x03]")
_HEADER_BYTES: Final = 5
_REMEMBERED_MAX: Final = 65_536
_ADVICE: Final = "to see the frames, reproduce the problem on a cluster without TLS, as with `casty dev`"


def starts_with_tls_record(data: bytes) -> bool:
    """Return whether the data starts with a TLS record (RFC 8446, 5.1).

    No valid frame starts like one, because its name would be too long. The middle of a frame might, so any
    bytes after the record must start another record.
    """
    if not _PREFIX.match(data):
        return False
    end = _HEADER_BYTES + int.from_bytes(data[TLS_PREFIX_BYTES:_HEADER_BYTES])
    return len(data) < end + TLS_PREFIX_BYTES or bool(_PREFIX.match(data, end))


class TlsReporter:
    """Reports each TLS connection once on standard error, which works with every command and output format."""

    def __init__(self) -> None:
        self._reported: dict[int, None] = {}  # a set that keeps its order, so that the oldest can be dropped

    def is_redundant(self, event: Event) -> bool:
        """Return whether the event is about unreadable bytes of a connection that was already reported."""
        return isinstance(event, BadBytes) and event.connection in self._reported

    def report(self, event: Event) -> None:
        """Report the event's connection if the event shows that it uses TLS. The first report adds advice."""
        if not isinstance(event, BadBytes) or not event.is_tls:
            return
        ends = f" ({event.source} → {event.target})" if event.source and event.target else ""
        text = f"wire-dump: connection {event.connection}{ends} uses TLS and cannot be read"
        complain(text if self._reported else f"{text}; {_ADVICE}")
        self._reported[event.connection] = None
        if len(self._reported) > _REMEMBERED_MAX:
            del self._reported[next(iter(self._reported))]

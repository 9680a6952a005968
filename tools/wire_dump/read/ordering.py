"""Puts the events of a capture's connections in the order of time.

A frame may be read long after it was captured, because it waits behind a gap or for a search for a frame
boundary. A stream with such data places a *hold* at the data's time, and later events wait behind that hold.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from math import inf
from typing import Final

from conformance.trace.record import Marked, Opened
from wire_dump.read.events import Event, FrameEvent

QUEUED_MAX: Final = 32_768
QUEUED_BYTES_MAX: Final = 16 << 20
"""The limits on the events that wait behind holds. Beyond them, the oldest hold is given up."""

type _StreamId = tuple[int, str | None]
"""A connection's number and the sender's address."""


class TimeOrder[Holder]:
    """A queue that releases events by time, once no hold precedes them.

    The events of one stream keep their order. A retransmission can give a frame a later time than the frame
    after it, and swapping the two would make a correct node seem to break the protocol.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, int]] = []  # (time, ticket) of each event and hold
        self._tickets = 0
        self._events: dict[int, Event] = {}
        self._holders: dict[int, Holder] = {}
        self._holds: dict[Holder, tuple[float, int]] = {}
        self._last_of: dict[_StreamId, tuple[float, int]] = {}
        self._bytes = 0
        self.released_until = -inf
        """The time of the event that was released last."""

    def add(self, event: Event) -> None:
        """Queue an event."""
        stream = _stream_of(event)
        last_time, _ = self._last_of.get(stream, (-inf, 0))
        _, ticket = self._last_of[stream] = self._push(max(event.time, last_time))
        self._events[ticket] = event
        self._bytes += _size(event)

    def hold(self, holder: Holder, since: float | None) -> None:
        """Keep back the events after `since`, replacing the holder's earlier hold. None only removes it."""
        if (earlier := self._holds.get(holder)) is not None:
            time, ticket = earlier
            if time == since:
                return
            del self._holds[holder], self._holders[ticket]
        if since is not None:
            _, ticket = self._holds[holder] = self._push(since)
            self._holders[ticket] = holder

    def release(self) -> Iterator[Event]:
        """Yield the events that precede all holds."""
        heap = self._heap
        while heap and heap[0][1] not in self._holders:
            place = heappop(heap)
            event = self._events.pop(place[1], None)
            if event is None:
                continue  # a hold that has been removed
            stream = _stream_of(event)
            if self._last_of[stream] == place:
                del self._last_of[stream]
            self._bytes -= _size(event)
            self.released_until = event.time
            yield event

    def overdue(self, until: float) -> Holder | None:
        """Return the holder that blocks `release`, if the queue is full or its hold is not after `until`."""
        if not self._heap:
            return None
        time, ticket = self._heap[0]
        is_full = len(self._heap) > QUEUED_MAX or self._bytes > QUEUED_BYTES_MAX
        return self._holders.get(ticket) if is_full or time <= until else None

    def _push(self, time: float) -> tuple[float, int]:
        self._tickets += 1
        place = (time, self._tickets)
        heappush(self._heap, place)
        return place


def _stream_of(event: Event) -> _StreamId:
    if isinstance(event, Marked):
        return 0, None
    return event.connection, event.dialler if isinstance(event, Opened) else event.source


def _size(event: Event) -> int:
    return event.size if isinstance(event, FrameEvent) else 0

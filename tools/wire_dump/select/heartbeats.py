"""Finds the heartbeats among the frames, for the field `heartbeat`.

A heartbeat is an AppendEntries request without entries, or the legacy HEARTBEAT frame. The field also covers
the successful response to such a request. A response does not say whether its request had entries, so it is
recognized by the request's sequence number.
"""

import re
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from conformance.wire.problem import PayloadError
from wire_dump.read.events import Event, FrameEvent

UNANSWERED_MAX: Final = 65_536
"""The number of unanswered requests beyond which the oldest are forgotten."""


def needs_heartbeats(expression: str | None, output: str) -> bool:
    """Return whether a filter or output format may use the field `heartbeat`, which requires decoding."""
    return re.search(r"\bheartbeat\b", f"{expression} {output}") is not None


class HeartbeatTracker:
    """Labels heartbeats and their successful responses. It must see every frame in order, shown or not."""

    def __init__(self) -> None:
        self._unanswered = OrderedDict[tuple[int, str | None, int], bool]()
        """Whether each unanswered AppendEntries request is a heartbeat, by connection, sender and `seq`."""

    def label_all(self, events: Iterable[Event]) -> Iterator[Event]:
        """Yield the events, with `is_heartbeat` set on each frame."""
        return map(self._label, events)

    def _label(self, event: Event) -> Event:
        if not isinstance(event, FrameEvent) or isinstance(event.decoded, PayloadError):
            return event
        message = event.decoded
        match message.kind:
            case "HEARTBEAT":
                is_heartbeat = True
            case "APPEND_ENTRIES_REQ":
                is_heartbeat = not message["entries"]
                self._unanswered[event.connection, event.source, message["seq"]] = is_heartbeat
                if len(self._unanswered) > UNANSWERED_MAX:
                    self._unanswered.popitem(last=False)
            case "APPEND_ENTRIES_RES":
                request = (event.connection, event.target, message["seq"])
                answers_heartbeat = self._unanswered.pop(request, False)
                is_heartbeat = answers_heartbeat and message["success"]
            case _:
                return event
        return replace(event, is_heartbeat=is_heartbeat)

"""`wire-dump graph`: writes the space-time diagram of an input, drawn by `conformance.trace.picture`."""

import argparse
from collections.abc import Iterable, Iterator
from pathlib import Path

from conformance.trace.picture import page, svg
from conformance.trace.record import Sent
from conformance.trace.timeline import build_timeline
from wire_dump.commands.show import status_of
from wire_dump.errors import UsageError
from wire_dump.read.events import Event, FrameEvent, records
from wire_dump.select.actors import ActorTracker
from wire_dump.select.filters import parse
from wire_dump.select.heartbeats import HeartbeatTracker
from wire_dump.select.selection import opened


def graph(parsed: argparse.Namespace) -> int:
    """Write the diagram as SVG or HTML, depending on the output file's extension."""
    path = Path(parsed.output)
    draw = {".svg": svg, ".html": page}.get(path.suffix)
    if draw is None:
        raise UsageError(f"-o {parsed.output}: expected a file name ending in .svg or .html")
    selector = _FrameSelector(parsed)
    parsed.since = parsed.filter = parsed.count = None  # hidden frames still reveal the leader
    with opened(parsed) as (source, counter):
        events = ActorTracker().label_all(source.events)
        events = HeartbeatTracker().label_all(events)
        timeline = build_timeline(
            records(selector.over(events)),
            since=selector.since,
            until=parsed.until,
            everything=parsed.everything,
            is_asked=selector,
        )
        try:
            path.write_text(draw(timeline, parsed.title), encoding="utf-8", errors="backslashreplace")
        except OSError as error:
            raise UsageError(f"-o {parsed.output}: {error.strerror}") from None
    return status_of(parsed, counter)


class _FrameSelector:
    """A predicate that says whether the frame just read passes `-f`, `--since` and `-c`, and should
    be drawn.
    """

    def __init__(self, parsed: argparse.Namespace) -> None:
        self.since: float | None = parsed.since
        self._wanted = parse(parsed.filter) if parsed.filter is not None else None
        self._remaining: int | None = parsed.count
        self._is_selected = True

    def over(self, events: Iterable[Event]) -> Iterator[Event]:
        """Yield all events up to the last frame to draw, updating the predicate before each frame."""
        for event in events:
            if self._remaining == 0:
                return
            if isinstance(event, FrameEvent):
                is_late = self.since is None or event.time >= self.since
                self._is_selected = is_late and (self._wanted is None or self._wanted(event))
                if self._remaining is not None:
                    self._remaining -= self._is_selected
            yield event

    def __call__(self, _: Sent) -> bool:
        return self._is_selected

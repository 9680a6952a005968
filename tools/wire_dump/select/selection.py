"""Opens a command's input, selects its events, and counts what could not be read."""

import argparse
import io
import sys
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager

from conformance.trace.record import Marked
from wire_dump.read.capture import SkipCounter
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.naming import parse_names
from wire_dump.read.sources import Kind, Source, open_captures, open_source
from wire_dump.read.tls import TlsReporter
from wire_dump.select.actors import ActorTracker, needs_actors
from wire_dump.select.filters import Filter, parse
from wire_dump.select.heartbeats import HeartbeatTracker, needs_heartbeats
from wire_dump.select.redaction import parse_redactions, redacted
from wire_dump.terminal import complain


class InputCounter:
    """Counts of an input's frames and unreadable regions, which determine the exit status."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.frames = 0
        self.unreadable = 0
        self.has_ended = False
        """Whether the input has been read to its end."""

    def over(self, events: Iterable[Event]) -> Iterator[Event]:
        """Yield the events while counting them. A TLS connection is reported, and counts as one region."""
        tls = TlsReporter()
        for event in events:
            if tls.is_redundant(event):
                continue
            tls.report(event)
            if isinstance(event, FrameEvent):
                self.frames += 1
            elif isinstance(event, BadBytes) and event.serious:
                self.unreadable += 1
            yield event
        self.has_ended = True

    @property
    def is_unreadable(self) -> bool:
        """Whether the whole input was read, and it had content but no frames."""
        return self.has_ended and not self.frames and bool(self.unreadable or self._source.unread.counts)

    def remark(self) -> str:
        """Return a one-line warning about skipped input or the absence of frames, or an empty string."""
        unread = self._source.unread
        left_out = unread.text()
        parts = [f"not read: {left_out}"] if left_out else []
        if count := unread.truncated_packets:
            packets = "packet" if count == 1 else "packets"
            parts.append(_snap_length_advice(unread, f"truncated {count:,} {packets}"))
        if self.has_ended and not self.frames:
            parts.insert(0, self._without_frames())
        return "; ".join(parts)

    def _without_frames(self) -> str:
        data = self._source.data
        if data and not (data.offset or self.unreadable):
            return "the input is empty"
        packets = self._source.unread.packets
        if self.is_unreadable or packets is None:
            return "no frame was found"
        return (
            "no frame was found: no TCP segment carries data" if packets else "the capture contains no packets"
        )


@contextmanager
def opened(
    arguments: argparse.Namespace, *, keeps_marks: bool = False, selects: bool = True
) -> Generator[tuple[Source, InputCounter]]:
    """Open the input named on the command line, and apply the options that filter and redact its events.

    With `keeps_marks`, the filter and the time range do not apply to a trace's `Marked` events. Without
    `selects`, the events are labeled for the filter, but the caller must apply the options itself.

    On exit, close the input and report anything that was skipped on standard error.

    Raises:
        SourceError: The input cannot be read.
        UsageError: An option is invalid.
    """
    select = selector(arguments, keeps_marks=keeps_marks)
    kind = Kind(arguments.input) if arguments.input else None
    names = parse_names(arguments.names)
    if len(arguments.files) > 1:
        label = f"{len(arguments.files):,} files"
        opening = open_captures(arguments.files, kind=kind, resync=arguments.resync, names=names)
    else:
        [label] = arguments.files
        opening = open_source(label, kind=kind, resync=arguments.resync, names=names)
    with opening as source:
        counter = InputCounter(source)
        events = counter.over(source.events)
        if source.data and source.data.pipe:
            # The input may be live, and so may the reader of the output, as in `wire-dump - | grep ASK`.
            _flush_each_line(sys.stdout)
            events = _warn_of_snap_length(events, source.unread, label)
        output = getattr(arguments, "output", "")
        if needs_actors(arguments.filter, output):
            events = ActorTracker().label_all(events)
        if needs_heartbeats(arguments.filter, output):
            events = HeartbeatTracker().label_all(events)
        source.events = select(events) if selects else events
        try:
            yield source, counter
        finally:
            if not isinstance(sys.exception(), BrokenPipeError) and (remark := counter.remark()):
                sys.stdout.flush()  # so that the remark comes last
                complain(f"wire-dump: {label}: {remark}")


def selector(
    arguments: argparse.Namespace, *, keeps_marks: bool = False
) -> Callable[[Iterator[Event]], Iterator[Event]]:
    """Return a function that filters and redacts events as the options say. Raise UsageError if invalid."""
    wanted = parse(arguments.filter) if arguments.filter is not None else None
    redactions = parse_redactions(arguments.redact)

    def select(events: Iterator[Event]) -> Iterator[Event]:
        events = within(events, arguments.since, arguments.until, keeps_marks=keeps_marks)
        if wanted is not None:
            events = filtered(events, wanted, keeps_marks=keeps_marks)
        if redactions:
            events = redacted(events, redactions)
        return events if arguments.count is None else first(events, arguments.count)

    return select


def _warn_of_snap_length(events: Iterator[Event], unread: SkipCounter, label: str) -> Iterator[Event]:
    """Yield the events, with a warning before the first one that follows a truncated packet."""
    for event in events:
        if unread.truncated_packets:
            complain(f"wire-dump: {label}: {_snap_length_advice(unread, 'is truncating packets')}")
            yield event
            break
        yield event
    yield from events


def _snap_length_advice(unread: SkipCounter, effect: str) -> str:
    return (
        f"the snap length of {unread.snap_length:,} bytes {effect}; capture whole packets with `tcpdump -s 0`"
    )


def _flush_each_line(stream: object) -> None:
    if isinstance(stream, io.TextIOWrapper):
        stream.reconfigure(line_buffering=True)


def within(
    events: Iterable[Event], since: float | None, until: float | None, *, keeps_marks: bool = False
) -> Iterator[Event]:
    """Yield the events from `since` to `until` seconds, inclusive. None means no limit."""
    for event in events:
        is_within = (since is None or event.time >= since) and (until is None or event.time <= until)
        if is_within or (keeps_marks and isinstance(event, Marked)):
            yield event


def filtered(events: Iterable[Event], wanted: Filter, *, keeps_marks: bool = False) -> Iterator[Event]:
    """Yield the frames that match the filter, all `BadBytes` events, and optionally all `Marked` events."""
    kept = (BadBytes, Marked) if keeps_marks else (BadBytes,)
    for event in events:
        if wanted(event) if isinstance(event, FrameEvent) else isinstance(event, kept):
            yield event


def first(events: Iterable[Event], count: int) -> Iterator[Event]:
    """Yield events until `count` frames have been yielded, without reading any further."""
    if not count:
        return
    for event in events:
        yield event
        if isinstance(event, FrameEvent):
            count -= 1
            if not count:
                return

"""The `show` command, which prints an input's frames, and `follow`, which prints those of one connection."""

import argparse
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from conformance.console import is_coloured
from conformance.trace.record import Closed, Marked, Opened
from wire_dump.arguments import EXIT_UNREADABLE
from wire_dump.errors import UsageError
from wire_dump.output import Writer, writer
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.select.selection import InputCounter, first, opened
from wire_dump.terminal import print_lines
from wire_dump.text import Style

LISTED_MAX = 65_536


def style_of(parsed: argparse.Namespace) -> Style:
    """Return the output style selected by the options, the terminal and NO_COLOR."""
    # Whoever selects frames, or asks for another amount of detail, expects a line for each frame.
    choices = (getattr(parsed, name, None) for name in ("filter", "count", "since", "until", "show_payload"))
    is_plain = parsed.detail == 1 and all(choice is None for choice in choices)
    folds = parsed.command in ("show", "live") and is_plain and not parsed.everything
    colour = is_coloured(parsed.color)
    return Style(colour, parsed.detail, parsed.times, parsed.show_payload, parsed.writes, folds)


def show(parsed: argparse.Namespace) -> int:
    """Print the selected events, and return the exit status."""
    with opened(parsed) as (source, counter):
        out = writer(parsed.output, style_of(parsed), source.clock)
        if source.data and source.data.pipe:
            source.data.pipe.on_tick = lambda: write((), out)
        write(source.events, out)
        return status_of(parsed, counter)


def write(events: Iterable[Event], out: Writer) -> None:
    """Print events to standard output, and then the lines that `out` has held back.

    On a terminal, the output is flushed after each event.
    """
    stream = sys.stdout
    prompt = stream.isatty()
    try:
        for event in events:
            for line in out.lines(event):
                stream.write(line + "\n")
            if prompt:
                stream.flush()
    finally:
        for line in out.flush():
            stream.write(line + "\n")


def status_of(parsed: argparse.Namespace, counter: InputCounter) -> int:
    """Return exit status 2 if none of the input was readable, or if part of it was not under `--strict`.

    Otherwise, return 0.
    """
    return EXIT_UNREADABLE if counter.is_unreadable or (parsed.strict and counter.unreadable) else 0


def follow(parsed: argparse.Namespace) -> int:
    """Print the events of one connection, or list all connections if no number is given."""
    count = parsed.count
    if parsed.connection is not None:
        parsed.count = None  # counts the frames of this connection only
    with opened(parsed) as (source, counter):
        if parsed.connection is None:
            print_lines(_connection_table(source.events))
        else:
            out = writer(parsed.output, style_of(parsed), source.clock)
            is_whole = parsed.filter is None and parsed.since is None and parsed.until is None
            write(_connection_events(source.events, parsed.connection, count, must_exist=is_whole), out)
        return status_of(parsed, counter)


def _connection_events(
    events: Iterable[Event], connection: int, count: int | None, *, must_exist: bool
) -> Iterator[Event]:
    """Yield the events of one connection, stopping after `count` frames.

    Raises:
        UsageError: `must_exist` is true and the input has no such connection.
    """
    found = (event for event in events if _is_about(event, connection))
    exists = False
    for event in found if count is None else first(found, count):
        exists = True
        yield event
    if must_exist and not exists and count != 0:
        raise UsageError(f"there is no connection {connection}; run `follow FILE` to list them")


def _is_about(event: Event, connection: int) -> bool:
    return not isinstance(event, Marked) and event.connection == connection


@dataclass(slots=True)
class _Connection:
    began: float
    dialler: str = "?"
    listener: str = "?"
    ended: str = "open"
    frames: int = 0
    bytes: int = 0
    bad_regions: int = field(default=0)


def _connection_table(events: Iterable[Event]) -> Iterator[str]:
    found: dict[int, _Connection] = {}
    for event in events:
        if isinstance(event, Marked) or (event.connection not in found and len(found) >= LISTED_MAX):
            continue
        entry = found.setdefault(event.connection, _Connection(event.time))
        match event:
            case Opened(_, _, dialler, listener, _):
                entry.dialler = dialler or "?"
                entry.listener = listener
            case FrameEvent():
                entry.frames += 1
                entry.bytes += event.size
                if entry.dialler == "?":
                    entry.dialler = event.source or "?"
                    entry.listener = event.target or "?"
            case BadBytes():
                entry.bad_regions += 1
            case Closed(_, _, _, how):
                entry.ended = how
    dialler_width = max([len("dialler"), *(len(entry.dialler) for entry in found.values())])
    listener_width = max([len("listener"), *(len(entry.listener) for entry in found.values())])
    ends = f"{'dialler':>{dialler_width}} → {'listener':<{listener_width}}"
    yield f"{'conn':>5} {'began':>11}  {ends} {'frames':>7} {'bytes':>11}  ended"
    for number, entry in sorted(found.items()):
        ends = f"{entry.dialler:>{dialler_width}} → {entry.listener:<{listener_width}}"
        regions = "region" if entry.bad_regions == 1 else "regions"
        suffix = f", {entry.bad_regions} unreadable {regions}" if entry.bad_regions else ""
        totals = f"{entry.frames:>7,} {entry.bytes:>11,}"
        yield f"{number:>5} {entry.began:11.6f}  {ends} {totals}  {entry.ended}{suffix}"

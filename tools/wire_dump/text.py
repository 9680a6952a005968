"""Formats events as aligned lines of text, with colours on a terminal."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from conformance import _protocol as p
from conformance.trace.record import Closed, Marked, Opened
from conformance.wire.describe import details, expanded_values, hexdump, tree
from conformance.wire.frame import Frame
from conformance.wire.problem import PayloadError
from conformance.wire.replicas import batch_lines
from wire_dump.read.events import Event, Seen, Trouble
from wire_dump.read.traces import Clock

_KIND_WIDTH: Final = max(len(name) for name in p.TYPE_NAMES.values())
_NODE_WIDTH_MAX: Final = 21
"""The longest IPv4 address with a port. Longer names are not aligned."""
_FRAME_BYTES_SHOWN: Final = 4096

_RED, _GREEN, _YELLOW, _BLUE, _MAGENTA, _CYAN, _DIM = "31", "32", "33", "34", "35", "36", "2"
_COLOURS: Final = {
    p.VOTE_REQUEST: _YELLOW,
    p.VOTE_RESPONSE: _YELLOW,
    p.PRE_VOTE_REQUEST: _YELLOW,
    p.PRE_VOTE_RESPONSE: _YELLOW,
    p.TIMEOUT_NOW: _YELLOW,
    p.APPEND_ENTRIES_REQ: _GREEN,
    p.APPEND_ENTRIES_RES: _GREEN,
    p.INSTALL_SNAPSHOT_REQ: _CYAN,
    p.INSTALL_SNAPSHOT_RES: _CYAN,
    p.ERROR: _RED,
    p.PEER_LIST: _MAGENTA,
    p.PING: _DIM,
    p.HEARTBEAT: _DIM,
}
"""By type of frame. Messages between actors are blue."""


@dataclass(slots=True)
class Style:
    """The options of `Lines`."""

    colour: bool = False
    detail: int = 1
    """0 types and sizes, 1 the important fields, 2 all fields, 3 also bytes, 4 also opened and closed
    connections.
    """
    times: str = "rel"
    """rel: since the start of the input. abs: date and time. delta: since the line before."""
    characters_max: int | None = None
    """If set, values are expanded, and the fields on each line are truncated to this many characters."""
    writes: bool = False
    """Whether to list the writes of batches even below detail level 2."""


class Lines:
    """Formats events as lines. The columns grow with the longest name so far."""

    def __init__(self, style: Style, clock: Clock) -> None:
        self._style = style
        self._clock = clock
        self._width = 2
        self._last = 0.0

    def lines(self, event: Event) -> Iterator[str]:
        """The lines of one event; none if it belongs to a higher level of detail."""
        match event:
            case Seen() if self._style.characters_max is not None:
                with expanded_values():
                    lines = list(self._frame(event))
                yield from lines
            case Seen():
                yield from self._frame(event)
            case Trouble():
                yield from self._trouble(event)
            case Marked(_, node, name, text):
                said = " ".join(filter(None, (f"{node}:" if node else "", name, text)))
                yield f"{self._time(event.time)} {self._paint(f'── {printable(said)}', _MAGENTA)}"
            case Opened(_, connection, dialler, listener, lane) if self._style.detail >= 4:
                said = f"connection {connection} opened" + (f", lane {lane}" if lane else "")
                route = self._route(dialler, listener)
                yield f"{self._time(event.time)} {route} {self._paint(printable(said), _DIM)}"
            case Closed(_, connection, source, how) if self._style.detail >= 4:
                said = self._paint(printable(f"connection {connection} closed: {how}"), _DIM)
                yield f"{self._time(event.time)} {self._route(source, None)} {said}"
            case _:
                return

    def _frame(self, event: Seen) -> Iterator[str]:
        frame, detail = event.frame, self._style.detail
        decoded = event.decoded if detail else None
        colour = _COLOURS.get(frame.type, _BLUE if frame.type in p.TYPE_NAMES else _RED)
        if isinstance(decoded, PayloadError):
            said, colour = self._paint(_problem(decoded), _RED), _RED
        else:
            said = self._cut(details(decoded)) if decoded else ""
            said = self._paint(said, _DIM) if " heartbeat " in said else said
        name = frame.kind if decoded is None or isinstance(decoded, PayloadError) else decoded.kind
        kind = self._paint(f"{name:<{_KIND_WIDTH}}", colour)
        fate = "" if event.fate == "passed" else self._paint(f"  {event.fate.upper()}", _RED)
        end = self._paint(f"<{event.size:,} B #{event.number}>", _DIM)
        yield f"{self._time(event.time)} {self._route(event.source, event.target)} {kind} {said}{fate}  {end}"
        if isinstance(decoded, PayloadError):
            yield from self._excerpt(frame, decoded)
        if detail >= 2:
            yield from self._fields(frame)
        if (detail >= 2 or self._style.writes) and not isinstance(event.decoded, PayloadError):
            yield from (f"            {self._cut(line)}" for line in batch_lines(event.decoded))
        if detail >= 3:
            yield from self._bytes(frame)

    def _excerpt(self, frame: Frame, problem: PayloadError) -> Iterator[str]:
        shown = hexdump(frame.encode(), problem.start, problem.end, problem.path or problem.expected)
        yield from (f"            {line}" for line in shown.splitlines())

    def _fields(self, frame: Frame) -> Iterator[str]:
        for line in tree(frame):
            text = self._cut(line.text)
            shown = line.path or ("payload" if line.depth == 0 else "")
            place = self._paint(f"{line.start:04x}", _DIM)
            yield f"            {place} {'  ' * line.depth}{printable(shown)} = {text}"

    def _bytes(self, frame: Frame) -> Iterator[str]:
        data = frame.encode()
        for line in hexdump(data[:_FRAME_BYTES_SHOWN]).splitlines():
            yield "            " + self._paint(line, _DIM)
        if len(data) > _FRAME_BYTES_SHOWN:
            yield f"            … {len(data) - _FRAME_BYTES_SHOWN:,} more bytes"

    def _trouble(self, event: Trouble) -> Iterator[str]:
        where = f"offset {event.offset:,}"
        said = printable(f"{where}: expected {event.expected}; got {event.got}")
        mark = "!!" if event.serious else "--"
        colour = _RED if event.serious else _YELLOW
        route = self._route(event.source, event.target)
        yield f"{self._time(event.time)} {route} {self._paint(f'{mark} {said}', colour)}"
        if event.text:
            yield "            " + "".join(c if c.isprintable() else " " for c in event.text)
            yield "            " + " " * event.start + "^" * max(1, event.end - event.start)
        elif event.data:
            label = f"stream offset {event.offset + event.start:,}"
            for line in hexdump(event.data, event.start, event.end, label).splitlines():
                yield "            " + line
        if event.next:
            yield "            " + self._paint(event.next, _DIM)

    def _route(self, source: str | None, target: str | None) -> str:
        if source is None and target is None:
            return " " * (2 * self._width + 3) if self._width > 2 else ""
        left, right = printable(source or "?"), printable(target or "?")
        self._width = max(self._width, *(min(len(name), _NODE_WIDTH_MAX) for name in (left, right)))
        return f"{left:>{self._width}} → {right:<{self._width}}"

    def _time(self, time: float) -> str:
        last, self._last = self._last, time
        if self._style.times == "abs" and self._clock.began is not None:
            try:
                return (self._clock.began + timedelta(seconds=time)).strftime("%Y-%m-%d %H:%M:%S.%f")
            except OverflowError:
                return f"[{time:11.6f}]"
        return f"[{time - last if self._style.times == 'delta' else time:11.6f}]"

    def _cut(self, text: str) -> str:
        most = self._style.characters_max
        return text if most is None or len(text) <= most else text[:most] + "…"

    def _paint(self, text: str, colour: str) -> str:
        return f"\x1b[{colour}m{text}\x1b[0m" if self._style.colour and text else text


def _problem(problem: PayloadError) -> str:
    place = problem.path or "payload" if problem.stage != "frame" else ""
    text = f"{place}: expected {problem.expected}, got {problem.got} ({problem.code}, {problem.rule})"
    return printable(text.removeprefix(": "))


def printable(text: str) -> str:
    """The text with control characters escaped, so that a frame cannot send commands to the terminal."""
    return text if text.isprintable() else "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)

"""The output formats of `-o`: text, JSON, hex and columns."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

from conformance.console import json_text
from conformance.trace.record import Closed, Marked, Opened
from conformance.wire.problem import PayloadError
from wire_dump.errors import UsageError
from wire_dump.json_frames import frame_object, readable_object
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.requests import decode_commands, decode_items
from wire_dump.read.traces import Clock
from wire_dump.select.fields import METADATA_FIELDS, PAYLOAD_FIELDS, is_known, shown
from wire_dump.terminal import printable
from wire_dump.text import Style, TextWriter

FORMATS = "text, json, hex, or fields=NAME,NAME…"


class Writer(Protocol):
    """A formatter that turns events into lines, escaping any control characters from the input."""

    def lines(self, event: Event) -> Iterable[str]: ...

    def flush(self) -> Iterable[str]:
        """Return the lines of the events that `lines` has held back."""
        return ()


def writer(form: str, style: Style, clock: Clock) -> Writer:
    """Return the writer for the format named by `-o`. Raise UsageError if the format is unknown."""
    if form == "text":
        return TextWriter(style, clock)
    if form == "json":
        return _JsonLines(style.detail)
    if form == "hex":
        return _HexLines()
    if form.startswith("fields="):
        return _Columns(form.removeprefix("fields=").split(","))
    raise UsageError(f"-o {form}: expected {FORMATS}")


class _JsonLines(Writer):
    """A writer that prints one JSON object per event. `wire-dump encode` can build frames from them."""

    def __init__(self, detail: int) -> None:
        self._detail = detail

    def lines(self, event: Event) -> Iterator[str]:
        if isinstance(event, BadBytes) and event.is_tls:
            return
        found = _object(event)
        if found is not None and (self._detail >= 4 or not isinstance(event, Opened | Closed)):
            yield json_text(found)


def _object(event: Event) -> dict[str, Any] | None:
    match event:
        case FrameEvent():
            frame = frame_object(event.frame)
            head: dict[str, Any] = {
                "number": event.number,
                "time": round(event.time, 9),
                "conn": event.connection,
            }
            head |= {"src": event.source, "dst": event.target, "size": event.size, "offset": event.offset}
            if event.fate != "passed":
                head |= {"fate": event.fate, "detail": event.detail}
            if event.actors:
                head["actors"] = event.actors
            message = event.decoded
            if isinstance(message, PayloadError):
                return head | frame | {"error": error_object(message)}
            items = decode_items(message)
            if items:
                head[message.kind.lower()] = readable_object(items)
            if commands := decode_commands(message):
                head["commands"] = readable_object(commands)
            return head | frame
        case BadBytes():
            wrong: dict[str, Any] = {"offset": event.offset, "expected": event.expected, "got": event.got}
            wrong |= {"bytes": event.data.hex(), "start": event.start, "end": event.end, "next": event.next}
            wrong |= {"serious": event.serious}
            place: dict[str, Any] = {"time": round(event.time, 9), "conn": event.connection}
            return place | {"src": event.source, "dst": event.target, "trouble": wrong}
        case Marked(time, node, name, text):
            return {"time": round(time, 9), "node": node, "mark": name, "text": text}
        case Opened(time, connection, dialler, listener, lane):
            ends = {"dialler": dialler, "listener": listener, "lane": lane}
            return {"time": round(time, 9), "conn": connection, "opened": ends}
        case Closed(time, connection, source, how):
            return {"time": round(time, 9), "conn": connection, "closed": {"src": source, "how": how}}


def error_object(problem: PayloadError) -> dict[str, Any]:
    """Convert a payload's decoding error to a JSON object."""
    return {
        "code": problem.code,
        "rule": problem.rule,
        "path": problem.path,
        "expected": problem.expected,
        "got": problem.got,
        "start": problem.start,
        "end": problem.end,
    }


class _HexLines(Writer):
    """A writer that prints each frame as a line of hex, and unreadable bytes as comments."""

    def lines(self, event: Event) -> Iterator[str]:
        if isinstance(event, FrameEvent):
            yield event.frame.encode().hex()
        elif isinstance(event, BadBytes) and not event.is_tls:
            yield printable(f"# offset {event.offset}: expected {event.expected}; got {event.got}")


class _Columns(Writer):
    """A writer that prints selected fields of each frame, separated by tabs."""

    def __init__(self, names: Sequence[str]) -> None:
        for name in names:
            if not is_known(name):
                known = ", ".join([*METADATA_FIELDS, *sorted(PAYLOAD_FIELDS)])
                raise UsageError(f"-o fields={name}: unknown field; expected one of {known}")
        self._names = names

    def lines(self, event: Event) -> Iterator[str]:
        if isinstance(event, FrameEvent):
            yield "\t".join(printable(shown(event, name)) for name in self._names)

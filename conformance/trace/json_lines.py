"""Encodes and decodes trace records as JSON Lines."""

import json
from collections.abc import Iterator
from typing import Any, Final, assert_never, cast, get_args

from conformance.trace.record import Closed, Fate, Marked, Opened, Raw, Record, Sent
from conformance.wire.frame import Frame, FrameError, FrameReader

FATES: Final[frozenset[str]] = frozenset(get_args(Fate.__value__))
PART_BYTES: Final = 32 << 10
"""The number of frame bytes that are converted to hex at a time when a record is written."""


def line_parts(record: Record) -> Iterator[str]:
    """Encode a record as one line of JSON, yielded in pieces and without a newline.

    The line's `kind` field is only for human readers. `from_line` ignores it.
    """
    match record:
        case Opened(time, connection, dialler, listener, lane):
            fields = {
                "event": "opened",
                "conn": connection,
                "dialler": dialler,
                "listener": listener,
                "lane": lane,
            }
            return _line(time, fields)
        case Sent(time, connection, source, target, frame, fate, detail):
            fields = {"event": "sent", "conn": connection, "from": source, "to": target, "kind": frame.kind}
            fate_fields = {"fate": fate, "detail": detail} if detail else {"fate": fate}
            return _line(time, fields | fate_fields, frame.encode())
        case Raw(time, connection, source, target, data, problem):
            fields = {"event": "raw", "conn": connection, "from": source, "to": target, "problem": problem}
            return _line(time, fields, data)
        case Closed(time, connection, source, how):
            return _line(time, {"event": "closed", "conn": connection, "from": source, "how": how})
        case Marked(time, node, event, text):
            return _line(time, {"event": "marked", "node": node, "mark": event, "text": text})
        case _:
            assert_never(record)


def from_line(line: str) -> Record:
    """Decode one line of a trace file into a record, ignoring unknown keys.

    Raises:
        ValueError: The line is not a valid record.
    """
    try:
        fields = json.loads(line, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not JSON: {error}") from None
    if not isinstance(fields, dict):
        raise ValueError(f"expected a JSON object, got {line[:40]!r}")
    return _Fields(cast("dict[str, Any]", fields)).record()


class _Fields:
    """A validating reader for the JSON object of one record. Trace files may have been edited by hand."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self._fields = fields

    def record(self) -> Record:
        time = self._get("t", int, float)
        match self._get("event", str):
            case "opened":
                return Opened(
                    time, self._connection(), self._name("dialler"), self._text("listener"), self._name("lane")
                )
            case "sent":
                source = self._name("from")
                target = self._name("to")
                return Sent(
                    time, self._connection(), source, target, self._frame(), self._fate(), self._detail()
                )
            case "raw":
                source = self._name("from")
                target = self._name("to")
                return Raw(time, self._connection(), source, target, self._bytes(), self._text("problem"))
            case "closed":
                return Closed(time, self._connection(), self._name("from"), self._text("how"))
            case "marked":
                return Marked(time, self._name("node"), self._text("mark"), self._text("text"))
            case event:
                raise ValueError(f"event is {event!r}; expected one of opened, sent, raw, closed, marked")

    def _get(self, key: str, *types: type) -> Any:
        value = self._fields.get(key)
        if not isinstance(value, types) or isinstance(value, bool):
            names = " or ".join(type.__name__ for type in types)
            raise ValueError(
                f"{key!r} is {value!r:.60}; expected {names}" if key in self._fields else f"no {key!r}"
            )
        return value

    def _connection(self) -> int:
        number: int = self._get("conn", int)
        return number

    def _text(self, key: str) -> str:
        text: str = self._get(key, str)
        return text

    def _name(self, key: str) -> str | None:
        name: str | None = self._get(key, str, type(None))
        return name

    def _detail(self) -> str:
        return self._text("detail") if "detail" in self._fields else ""

    def _fate(self) -> Any:
        fate = self._text("fate")
        if fate not in FATES:
            raise ValueError(f"fate is {fate!r}; expected one of {', '.join(sorted(FATES))}")
        return fate

    def _bytes(self) -> bytes:
        digits = self._text("bytes")
        try:
            return bytes.fromhex(digits)
        except ValueError:
            raise ValueError(f"'bytes' is {digits!r:.60}; expected hexadecimal digits") from None

    def _frame(self) -> Frame:
        data = self._bytes()
        reader = FrameReader(max(len(data), 1))
        reader.feed(data)
        try:
            frame = reader.next_frame()
        except FrameError as error:
            raise ValueError(f"'bytes' is not a frame: {error}") from None
        if frame is None or frame.size != len(data):
            size = "less" if frame is None else "more"
            raise ValueError(f"'bytes' is {size} than one frame: {len(data):,} bytes, {data[:16].hex(' ')} …")
        return frame


def _line(time: float, fields: dict[str, Any], data: bytes | None = None) -> Iterator[str]:
    line = json.dumps({"t": round(time, 6), **fields}, ensure_ascii=False)
    if data is None:
        yield line
        return
    # A frame can be megabytes long, so avoid `json.dumps`, which would scan and copy all of its hex digits.
    yield f'{line[:-1]}, "bytes": "'
    for at in range(0, len(data), PART_BYTES):
        yield data[at : at + PART_BYTES].hex()
    yield '"}'


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a JSON number")

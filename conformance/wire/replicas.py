"""Prints the runs of replicated actors for people, with decoded keys and values (REPLICA-2, REPLICA-6)."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from conformance.wire.describe import batch_in, encoded_text, escaped, said
from conformance.wire.header import value_of
from conformance.wire.message import Message
from conformance.wire.msgpack_reader import PackedError

_STAMP_BYTES: Final = 16
_TIME_BYTES: Final = 8
_TIMERS: Final = {b"o": "timer", b"e": "repeating timer", b"i": "idle timer"}
_MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, PackedError)


def run_lines(message: Message) -> Iterator[str]:
    """The lines for all runs in the entries of a message. Never raises: what is malformed is shown as it is."""
    if message.kind != "APPEND_ENTRIES_REQ":
        return
    for index, entry in enumerate(message["entries"], message["prev_log_index"] + 1):
        for number, run in enumerate(batch_in(entry) or (), 1):
            try:
                head, *rest = _run(*run)
            except _MALFORMED:
                head, rest = f"invalid (REPLICA-2): {said(run)}", []
            yield f"entry {index}, run {number}: {head}"
            yield from (f"  {line}" for line in rest)


def _run(
    origin: list[Any], actor: bytes, read: bytes | None, record: bytes | None, writes: list[Any], *response: Any
) -> Iterator[str]:
    (status, reply), parts = response, [_origin(origin)]
    if read is None:
        yield f"{parts[0]}; not run"
        return
    if actor:
        version = _stamp(read) if read else "none"
        change = "" if record is None else f" → {_stamp(record[:_STAMP_BYTES]) if record else 'deleted'}"
        parts.append(f"{_text(actor[1:])}, version {version}{change}")
    yield "; ".join(parts)
    attributes = value_of(record[_STAMP_BYTES:]) if record and len(record) > _STAMP_BYTES else dict[str, Any]()
    for name, value in attributes.items():
        yield f"{escaped(name)} = {f'table {value}' if isinstance(value, int) else encoded_text(value)}"
    for write in writes:
        try:
            yield from _write(write)
        except _MALFORMED:
            yield f"write {said(write)}"
    if status != "ok":
        yield f"{escaped(status)}: {_text(reply)}"
    elif reply:
        yield f"reply {encoded_text(reply)}"


def _origin(origin: list[Any]) -> str:
    match origin:
        case [int(session), int(serial), int(), int()]:
            return f"session {session}, serial {serial}"
        case [bytes(), bytes(key)]:
            return _key(b"t" + key[1 + _TIME_BYTES :] if key.startswith(b"d") else key)
        case []:
            return "by the leader"
        case _:
            raise ValueError(origin)


def _write(write: list[Any]) -> Iterator[str]:
    """Yields nothing for a due key, because the line of its timer says the same."""
    match write:
        case [bytes(start), None, bytes()]:
            yield f"delete {_range(start)}"
        case [bytes(key), *_] if key.startswith(b"d"):
            return
        case [bytes(key)]:
            yield f"delete {_key(key)}"
        case [bytes(key), bytes(value)] if key.startswith(b"r"):
            name, content = map(encoded_text, value_of(value))
            yield f"table {_table(key)[0]}[{name}] = {content}"
        case [bytes(key), bytes(value)]:
            yield f"{_key(key)} at {_time(value)}{_letter(key, value) if value[_TIME_BYTES:] else ''}"
        case _:
            raise ValueError(write)


def _letter(key: bytes, value: bytes) -> str:
    message, context, detail = value_of(value[_TIME_BYTES:])
    text = f": {encoded_text(message)}" + (f", context {encoded_text(context)}" if context else "")
    if key.startswith(b"x"):
        return f"{text}, error {said(detail)}"
    return f"{text}, interval {detail:,} ms" if key.startswith(b"t") and detail else text


def _key(key: bytes) -> str:
    match key[:1]:
        case b"a":
            return f"actor {_text(key[1:])}"
        case b"r":
            table, rest = _table(key)
            return f"table {table}[{_table_key(rest)}]"
        case b"t":
            return f"{_TIMERS[key[-_STAMP_BYTES - 1 : -_STAMP_BYTES]]} {_stamp(key[-_STAMP_BYTES:])}"
        case b"o" | b"x":
            receiver, node, sender, stamp = key[1:].split(b"\0", 3)
            kind, place = (
                "message" if key.startswith(b"o") else "dead letter",
                f" on {_text(node)}" * bool(node),
            )
            return f"{kind} {_stamp(stamp)} from {_text(sender)} to {_text(receiver)}{place}"
        case b"h":
            return f"hand-over of the code {key[1:].hex()}"
        case _:
            return f"key {said(key)}"


def _range(start: bytes) -> str:
    what = {b"a": "actors", b"r": "rows", b"t": "timers"}[start[:1]]
    address, _, table = start[1:].partition(b"\0")
    return f"all {what} of {f'table {int.from_bytes(table)}' if table else _text(address)}"


def _table(key: bytes) -> tuple[int, bytes]:
    """The number of the table in the key of a row, and the bytes after it."""
    rest = key[key.index(0) + 1 :]
    return int.from_bytes(rest[:2]), rest[2:]


def _table_key(key: bytes) -> str:
    """Decodes the common kinds of REPLICA-7. A deletion has no other form of its key."""
    kind, rest = key[:1], key[1:]
    if kind == b"s":
        return said(rest[:-2].replace(b"\0\xff", b"\0").decode())
    if kind == b"i":
        number = int.from_bytes(rest[1:])
        return said(number if rest[0] >= 0x80 else number + 1 - (1 << 8 * len(rest[1:])))
    return said(UUID(bytes=rest)) if kind == b"u" else f"key {key.hex()}"


def _stamp(stamp: bytes) -> str:
    return f"{int.from_bytes(stamp[:8])}.{int.from_bytes(stamp[8:])}"


def _time(value: bytes) -> str:
    time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=int.from_bytes(value[:_TIME_BYTES]))
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _text(data: bytes) -> str:
    return escaped(data.decode(errors="replace"))

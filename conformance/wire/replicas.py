"""Prints batches for people, with decoded keys and values (REPLICA-2, REPLICA-6)."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import UUID

from conformance.wire.batch import STAMP_BYTES, TIME_BYTES, Batch, is_batch
from conformance.wire.describe import encoded_text, escaped, id_text, response_text, said, stamp_text
from conformance.wire.message import Message
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import value_in

_MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, PackedError)
_TIMER_INDEXES: Final = (b"d", b"i")
"""These keys only repeat what the line of their timer says."""


def batch_lines(message: Message) -> Iterator[str]:
    """The lines for all batches in the entries of a message. Never raises: what is malformed is shown as it
    is."""
    if message.kind != "APPEND_ENTRIES_REQ":
        return
    for index, entry in enumerate(message["entries"], message["prev_log_index"] + 1):
        if entry.kind != "command" or not is_batch(entry.data):
            continue
        try:
            batch = Batch.decode(entry.data)
        except ValueError as error:
            yield f"entry {index}: {escaped(str(error))}"
            continue
        previous = stamp_text(batch.previous)
        yield f"entry {index}: batch {stamp_text(batch.stamp)} after {previous}, at {_time(batch.time)}"
        yield from (f"  delete {_range(*each)}" for each in batch.ranges)
        for key, value in batch.keys.items():
            try:
                lines = list(_write(key, value))
            except _MALFORMED:
                lines = [f"key {said(key)} = {said(value)}"]
            yield from (f"  {line}" for line in lines)


def _write(key: bytes, value: bytes | None) -> Iterator[str]:
    if key.startswith(_TIMER_INDEXES):
        return
    if value is None:
        yield f"delete {_key(key)}"
        return
    match key[:1]:
        case b"a":
            yield f"{_key(key)}, version {stamp_text(value[:STAMP_BYTES])}"
            for name, content in value_in(value[STAMP_BYTES:]).items():
                text = f"table {content}" if isinstance(content, int) else encoded_text(content)
                yield f"  {escaped(name)} = {text}"
        case b"r":
            name, content = map(encoded_text, value_in(value))
            yield f"{_table(key)[0]}[{name}] = {content}"
        case b"t":
            message, context, kind, interval = value_in(value)
            repeats = {"o": "", "e": f", every {interval:,} ms", "i": f", if idle for {interval:,} ms"}[kind]
            yield f"{_key(key)}{repeats}: {_message(message, context)}"
        case b"o" | b"x":
            message, context, detail = value_in(value[TIME_BYTES:])
            error = f", error {said(detail)}" if key.startswith(b"x") else ""
            time = _time(int.from_bytes(value[:TIME_BYTES]))
            yield f"{_key(key)} at {time}: {_message(message, context)}{error}"
        case b"s":
            owner, last, used = value_in(value)
            yield f"{_key(key)}: owner {said(owner)}, last serial {said(last)}, used at {_time(used)}"
        case b"p":
            yield _key(key)
            for serial, status, data in value_in(value):
                yield f"  serial {said(serial)}: {response_text(status, data)}"
        case b"h":
            yield f"{_key(key)} at {_time(int.from_bytes(value))}"
        case b"k":
            yield f"{_key(key)} = {int.from_bytes(value)}"
        case _:
            raise ValueError(key)


def _message(message: bytes, context: bytes | None) -> str:
    return encoded_text(message) + (f", context {encoded_text(context)}" if context else "")


def _key(key: bytes) -> str:
    rest = key[1:]
    match key[:1]:
        case b"a":
            return f"actor {_text(rest)}"
        case b"r":
            table, row = _table(key)
            return f"{table}[{_table_key(row)}]"
        case b"t":
            address, _, place = rest.partition(b"\0")
            due = _time(int.from_bytes(place[:TIME_BYTES]))
            return f"timer {stamp_text(place[TIME_BYTES:])} of {_text(address)} at {due}"
        case b"o" | b"x":
            receiver, node, sender, stamp = rest.split(b"\0", 3)
            kind = "message" if key.startswith(b"o") else "dead letter"
            host = f" on {_text(node)}" if node else ""
            return f"{kind} {stamp_text(stamp)} from {_text(sender)} to {_text(receiver)}{host}"
        case b"s":
            return f"session {id_text(rest)}"
        case b"p":
            return f"replies of session {id_text(rest[:-8])} up to serial {int.from_bytes(rest[-8:])}"
        case b"h":
            return f"hand-over of the code {rest.hex()}"
        case b"k":
            return "last token"
        case _:
            raise ValueError(key)


def _range(start: bytes, stop: bytes) -> str:
    address, separator, table = start[1:].partition(b"\0")
    match start[:1]:
        case b"p":
            return f"replies of session {id_text(start[1:])}"
        case b"r" if table:
            return f"all rows of {_text(address)} table {int.from_bytes(table)}"
        case b"r" | b"t" | b"i" if separator:
            what = {b"r": "rows", b"t": "timers", b"i": "times of repeating timers"}[start[:1]]
            return f"all {what} of {_text(address)}"
        case _:
            return f"the keys from {said(start)} to {said(stop)}"


def _table(key: bytes) -> tuple[str, bytes]:
    """The actor and the number of the table in the key of a row, and the bytes after them."""
    address, rest = key[1:].split(b"\0", 1)
    return f"{_text(address)} table {int.from_bytes(rest[:2])}", rest[2:]


def _table_key(key: bytes) -> str:
    """Decodes the common kinds of REPLICA-7. A deletion has no other form of its key."""
    kind, rest = key[:1], key[1:]
    if kind == b"s":
        return said(rest[:-2].replace(b"\0\xff", b"\0").decode())
    if kind == b"i":
        number = int.from_bytes(rest[1:])
        return said(number if rest[0] >= 0x80 else number + 1 - (1 << 8 * len(rest[1:])))
    return said(UUID(bytes=rest)) if kind == b"u" else f"key {key.hex()}"


def _time(millis: int) -> str:
    try:
        time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=millis)
    except OverflowError:
        return f"{millis} ms"
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _text(data: bytes) -> str:
    return escaped(data.decode(errors="replace"))

"""Formats batches with their keys and values decoded (REPLICA-2, REPLICA-6, JOB-3, CHANGES-1)."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final
from uuid import UUID

from conformance.wire.batch import FORMAT_KEY, STAMP_BYTES, TIME_BYTES, Batch, is_batch
from conformance.wire.describe import (
    command_text,
    encoded_text,
    escaped,
    id_text,
    job_text,
    queue_message_text,
    response_text,
    revision_text,
    value_text,
)
from conformance.wire.message import Message
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import value_in

_MALFORMED: Final = (ValueError, TypeError, LookupError, AttributeError, OverflowError, PackedError)
_INDEXES: Final = (b"d", b"i", b"e", b"g", b"l", b"v")
"""The prefixes of index keys, which are not shown because they only repeat what other keys say."""
_QUEUE: Final = b"$jobs/"


def batch_lines(message: Message) -> Iterator[str]:
    """Yield a readable line for each command of an AppendEntries request, and each write in its batches.

    Other messages yield nothing. Malformed data is shown as raw bytes and never raises an exception.
    """
    if message.kind != "APPEND_ENTRIES_REQ":
        return
    for index, entry in enumerate(message["entries"], message["prev_log_index"] + 1):
        if entry.kind != "command":
            continue
        if not is_batch(entry.data):
            yield f"entry {index}: {command_text(entry.data)}"
            continue
        try:
            batch = Batch.decode(entry.data)
        except ValueError as error:
            yield f"entry {index}: {escaped(str(error))}"
            continue
        previous = revision_text(batch.previous)
        yield f"entry {index}: batch {revision_text(batch.stamp)} after {previous}, at {_time(batch.time)}"
        yield from (f"  delete {_range(*each)}" for each in batch.ranges)
        for key, value in batch.keys.items():
            try:
                lines = list(_write(key, value))
            except _MALFORMED:
                lines = [f"key {value_text(key)} = {value_text(value)}"]
            yield from (f"  {line}" for line in lines)


def _write(key: bytes, value: bytes | None) -> Iterator[str]:
    if key.startswith(_INDEXES):
        return
    if value is None:
        yield f"delete {_key(key)}"
        return
    match key[:1]:
        case b"a":
            yield f"{_key(key)}, version {revision_text(value[:STAMP_BYTES])}"
            for name, content in value_in(value[STAMP_BYTES:]).items():
                if name == "":  # REPLICA-6 reserves the empty name for type metadata.
                    yield f"  type metadata: {value_text(content)}"
                    continue
                text = f"table {content}" if isinstance(content, int) else encoded_text(content)
                yield f"  {escaped(name)} = {text}"
        case b"r" if key.startswith(_QUEUE, 1):
            yield f"{_key(key)}{_queue_row(value_in(value_in(value)[1]))}"
        case b"r":
            name, content = map(encoded_text, value_in(value))
            yield f"{_table(key)[0]}[{name}] = {content}"
        case b"t":
            message, context, kind, interval, _ = value_in(value)
            repeats = {"o": "", "e": f", every {interval:,} ms", "i": f", if idle for {interval:,} ms"}[kind]
            yield f"{_key(key)}{repeats}: {_message(key, message, context)}"
        case b"o" | b"x":
            message, context, _, detail = value_in(value[TIME_BYTES:])
            error = f", error {value_text(detail)}" if key.startswith(b"x") else ""
            time = _time(int.from_bytes(value[:TIME_BYTES]))
            if key.startswith(b"o") and detail is not None:  # JOB-5
                text = _message(key, message, context) if message else "not taken"
                yield f"{_key(key)} at {time}: outcome of job {revision_text(detail[0])}: {text}"
            else:
                yield f"{_key(key)} at {time}: {_message(key, message, context)}{error}"
        case b"h":
            yield f"{_key(key)} = {encoded_text(value[STAMP_BYTES:])}"
        case b"j":
            yield f"{_key(key)} in {_text(value)}"
        case b"y":
            expires, message, status, data = value_in(value)
            yield f"{_key(key)} until {_time(expires)}: {encoded_text(message)} → {response_text(status, data)}"
        case b"f":
            stamp, unindexed, forgotten = value_in(value)
            state = "complete" if unindexed is None else f"complete before {_text(unindexed[1:])}"
            yield f"{_key(key)} since {revision_text(stamp)}: {state}, forgotten {revision_text(forgotten)}"
        case b"c":
            verb = {b"+": "changed", b"-": "deleted"}[value[:1]]
            yield f"{_key(key)}: {value_text(value[1:].decode())} {verb}"
        case b"s":
            owner, last, used = value_in(value)
            yield (
                f"{_key(key)}: owner {value_text(owner)}, last sequence number {value_text(last)}, "
                f"used at {_time(used)}"
            )
        case b"p":
            yield _key(key)
            for serial, status, data in value_in(value):
                yield f"  serial {value_text(serial)}: {response_text(status, data)}"
        case b"u":
            yield f"{_key(key)} by {_text(value)}"
        case b"m" | b"n" | b"w":
            yield f"{_key(key)} = {encoded_text(value)}"
        case b"k" | b"$":
            yield f"{_key(key)} = {int.from_bytes(value)}"
        case _:
            raise ValueError(key)


def _message(key: bytes, message: bytes, context: bytes | None) -> str:
    text = queue_message_text(message) if key.startswith(_QUEUE, 1) else encoded_text(message)
    return text + (f", context {encoded_text(context)}" if context else "")


def _queue_row(row: Any) -> str:
    """Format a row of a job queue's tables (JOB-3, JOB-7). Rows written by Casty 0.3 have fewer fields."""
    match row:
        case [bytes(id), actor, job, _, _, _, timeout, max_attempts, _, _, *rest]:
            text = (
                f": {job_text(id, actor, job)}, timeout {timeout:,} ms, max_attempts {value_text(max_attempts)}"
            )
            if rest:
                max_crashes, job_key = rest
                text += f", max_crashes {value_text(max_crashes)}, key {value_text(job_key or actor)}"
            return text
        case [slots, bytes(head), backlog, _]:
            return (
                f": slots {value_text(slots)}, next job {revision_text(head[-STAMP_BYTES:])}, "
                f"backlog {value_text(backlog)}"
            )
        case [_, _, phase, _, serial, attempts, _, _, problem, result, error, _, *rest]:
            text = f": {escaped(phase)}, serial {value_text(serial)}, attempts {value_text(attempts)}"
            if rest:
                _, has_slot, _, _, _, lost, is_interrupted = rest
                text += ", holds a slot" if has_slot else ""
                text += f", lost attempts {len(lost)}" if lost else ""
                text += ", interrupted" if is_interrupted else ""
            text += f", problem {value_text(problem)}" if problem else ""
            text += "" if result is None else f", result {encoded_text(result)}"
            return text + ("" if error is None else f", error {encoded_text(error)}")
        case None:
            return ": waiting"
        case _:
            raise ValueError(row)


def _queue_row_key(row: bytes) -> str:
    """Format the key of a row in a job queue (JOB-3, JOB-7).

    Table numbers are not fixed, so the content decides: revisions and positions begin with a zero byte, and
    ranks with 0xff. A job key begins with neither.
    """
    key = _unescaped(row[1:])
    if row.startswith(b"s"):
        return f"key {value_text(key.decode())}"
    if key.startswith(b"\xff"):
        waiting = 2**32 - 1 - int.from_bytes(key[:4])
        return f"key {value_text(key[4:].decode())}, count {waiting:,}"
    job = f"job {revision_text(key[-STAMP_BYTES:])}"
    if key.startswith(b"\0"):
        return job
    job_key, _, _ = key.partition(b"\xff")
    return f"key {value_text(job_key.decode())}, {job}"


def _key(key: bytes) -> str:
    rest = key[1:]
    match key[:1]:
        case b"a":
            return f"actor {_text(rest)}"
        case b"r" if key.startswith(_QUEUE, 1):
            table, row = _table(key)
            return f"{table}[{_queue_row_key(row)}]"
        case b"r":
            table, row = _table(key)
            return f"{table}[{_table_key(row)}]"
        case b"t":
            address, _, place = rest.partition(b"\0")
            due = _time(int.from_bytes(place[:TIME_BYTES]))
            return f"timer {revision_text(place[TIME_BYTES:])} of {_text(address)} at {due}"
        case b"o" | b"x":
            receiver, sender, stamp = rest.split(b"\0", 2)
            kind = "message" if key.startswith(b"o") else "dead letter"
            return f"{kind} {revision_text(stamp)} from {_text(sender)} to {_text(receiver)}"
        case b"j" | b"c":
            name, stamp = rest.split(b"\0", 1)
            return f"{'job' if key.startswith(b'j') else 'change'} {revision_text(stamp)} of {_text(name)}"
        case b"h":
            return f"progress of job {revision_text(rest)}"
        case b"y":
            address, name = rest.split(b"\0", 1)
            return f"idempotency key {value_text(name.decode())} of {_text(address)}"
        case b"f":
            return f"index of {_text(rest)}"
        case b"s":
            return f"session {id_text(rest)}"
        case b"p":
            return f"replies of session {id_text(rest[:-8])} up to sequence number {int.from_bytes(rest[-8:])}"
        case b"m":
            return f"migration of {_text(rest)}"
        case b"n":
            return f"name collisions of {_text(rest)}"
        case b"w":
            return "last erasure"
        case b"u":
            return f"pause of {_text(rest) if rest else 'all actors'}"
        case b"k":
            return "last token"
        case b"$" if key == FORMAT_KEY:
            return "store format"
        case _:
            raise ValueError(key)


def _range(start: bytes, stop: bytes) -> str:
    address, separator, table = start[1:].partition(b"\0")
    match start[:1]:
        case b"p":
            return f"replies of session {id_text(start[1:])}"
        case b"v":
            return "the heads of all ready queues"
        case b"r" if table:
            return f"all rows of {_text(address)} table {int.from_bytes(table)}"
        case b"r" | b"t" | b"i" | b"j" if separator:
            what = {b"r": "rows", b"t": "timers", b"i": "times of repeating timers", b"j": "jobs"}[start[:1]]
            return f"all {what} of {_text(address)}"
        case _:
            return f"the keys from {value_text(start)} to {value_text(stop)}"


def _table(key: bytes) -> tuple[str, bytes]:
    """Split a table row's store key into a description of its actor and table, and the encoded row key."""
    address, rest = key[1:].split(b"\0", 1)
    return f"{_text(address)} table {int.from_bytes(rest[:2])}", rest[2:]


def _table_key(key: bytes) -> str:
    """Format an encoded row key (REPLICA-7). Types other than str, int and UUID are shown in hex."""
    kind = key[:1]
    rest = key[1:]
    if kind == b"s":
        return value_text(_unescaped(rest).decode())
    if kind == b"i":
        number = int.from_bytes(rest[1:])
        return value_text(number if rest[0] >= 0x80 else number + 1 - (1 << 8 * len(rest[1:])))
    return value_text(UUID(bytes=rest)) if kind == b"u" else f"key {key.hex()}"


def _unescaped(content: bytes) -> bytes:
    """Decode a string or bytes in a row key, by removing its terminator and unescaping zero bytes."""
    return content[:-2].replace(b"\0\xff", b"\0")


def _time(millis: int) -> str:
    try:
        time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=millis)
    except OverflowError:
        return f"{millis} ms"
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _text(data: bytes) -> str:
    return escaped(data.decode(errors="replace"))

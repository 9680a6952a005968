"""`$replicas`, the state machine of all replicated actors: it stores bytes and runs no user code. Pure.

How it works. Only the leader runs `receive`. It appends the result, a `Run`, with two conditions: the origin of
the message is still open, and the actor still has the version that was read. Every member checks both, and then
writes the bytes (spec REPLICA-2 to REPLICA-4). `casty.replicated.layout` says what the keys mean.

What must never happen: a run takes effect on another state than the one that it has read, or twice. The two
conditions alone prevent this, whatever the leader believed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import chain, product
from types import NoneType
from typing import Any, Final, NamedTuple, Self

from casty.base.sorted_map import SortedMap
from casty.log.requests import REPLICAS, ClientRequest, are_counts
from casty.raft.types import Millis
from casty.replicated.sessions import EARLY, Response, Sessions, Status
from casty.values.packing import array_of_packed, has_form, is_array, pack, pack_values, read_values, unpack

VERSION_BYTES: Final = 16

type Write = Sequence[bytes | None]
"""[key, value] sets a key, [key] deletes it, and [start, None, stop] deletes a range."""

type Origin = Sequence[int] | Sequence[bytes]
"""A request is [session, serial, first_open, after]. A stored message is [prefix, key]: it must be the first
key with this prefix. The leader's own work is []."""

_REQUEST_FIELDS: Final = 4
_FORMS: Final = frozenset(
    product([list], [bytes], [bytes, NoneType], [bytes, NoneType], [list], [str], [bytes])
)
"""The types of the fields of a run."""


class Run(NamedTuple):
    """The result of one message."""

    origin: Origin
    actor: bytes = b""
    """The key of the actor; empty if the run depends on none."""
    read: bytes | None = b""
    """The version that was read; empty if there was no such actor. None: the message was not run."""
    record: bytes | None = None
    """The new version, followed by the attributes if they have changed. Empty deletes the actor. None keeps
    it."""
    writes: Sequence[Write] = ()
    status: Status = Status.OK
    reply: bytes = b""

    def encode(self) -> bytes:
        """The run as an element of a batch."""
        return pack(self)

    def write_to(self, data: SortedMap) -> None:
        """Changes the data, without a look at the conditions."""
        _, actor, _, record, writes, _, _ = self
        if record:
            is_whole = len(record) > VERSION_BYTES
            data.set(actor, record if is_whole else record + (data.get(actor) or b"")[VERSION_BYTES:])
        elif record is not None:
            data.delete(actor)
        for write in writes:
            match write:
                case [bytes(key), bytes(value)]:
                    data.set(key, value)
                case [bytes(start), None, bytes(stop)]:
                    data.delete(start, stop)
                case [bytes(key)]:
                    data.delete(key)
                case _:
                    raise AssertionError("`decode_batch` checks the form")


class Batch(bytes):
    """The command of a leader. It keeps its runs, so the leader need not decode it or store the bytes twice."""

    runs: Sequence[Run]

    @classmethod
    def of(cls, runs: Sequence[Run], encoded: list[bytes]) -> Self:
        batch = cls(array_of_packed(encoded))
        batch.runs = runs
        return batch


def decode_batch(command: bytes) -> Sequence[Run]:
    """The runs in a command for `$replicas`. Raises ValueError if it has another form (spec REPLICA-2)."""
    if isinstance(command, Batch):
        return command.runs
    runs = unpack(command)
    if not is_array(runs):
        raise ValueError(f"the command is {runs!r:.200}; expected an array of runs")
    return [_decode_run(run) for run in runs]


def _decode_run(run: Any) -> Run:
    if has_form(run, _FORMS):
        origin, actor, read, record, writes, status, data = run
        is_record = record is None or (bool(actor) and not 0 < len(record) < VERSION_BYTES)
        if is_record and status in _STATUSES and _is_origin(origin) and all(map(_is_write, writes)):
            return Run(origin, actor, read, record, writes, _STATUSES[status], data)
    raise ValueError(f"a run is {run!r:.200}; expected origin, actor, read, record, writes, status and reply")


def _is_origin(origin: list[Any]) -> bool:
    if len(origin) == _REQUEST_FIELDS:
        return are_counts(origin)
    return not origin or list(map(type, origin)) == [bytes, bytes]


def _is_write(write: object) -> bool:
    match write:
        case [bytes()] | [bytes(), bytes()]:
            return bool(write[0])
        case [bytes(start), None, bytes(stop)]:
            return start < stop
        case _:
            return False


def version_of(record: bytes | None) -> bytes:
    """The version in the record of an actor; empty if there is none."""
    return record[:VERSION_BYTES] if record is not None else b""


class Outcome(NamedTuple):
    """What a batch has done."""

    responses: list[Response]
    has_conflict: bool
    """A message was run, but the run has no effect."""


class ActorStore:
    """The committed state of all replicated actors."""

    def __init__(self) -> None:
        self.data = SortedMap()
        self.observers: dict[bytes, Callable[[], None]] = {}
        """By the key of an actor: what is called when its version changes."""
        self.on_effect: Callable[[Run], None] | None = None
        """For `casty.testing`: called with each run that takes effect."""

    def apply(self, runs: Sequence[Run], sessions: Sessions, time: Millis) -> Outcome:
        """Applies the runs whose conditions hold, in order."""
        data, has_conflict = self.data, False
        responses: list[Response] = []
        for run in runs:
            origin: Any = run.origin
            request = ClientRequest(b"", time, REPLICAS, *origin) if len(origin) == _REQUEST_FIELDS else None
            if request is not None:
                response = sessions.earlier_response(request, time)
            else:
                response = EARLY if origin and data.first(origin[0]) != origin[1] else None
            if response is None and run.read != version_of(data.get(run.actor)):
                response = EARLY
            if response is None:
                response = Response(run.status, run.reply)
                if request is not None:
                    sessions.executed(request, response)
                self._write(run)
            elif run.read is not None:
                has_conflict = True
            responses.append(response)
        return Outcome(responses, has_conflict)

    def _write(self, run: Run) -> None:
        run.write_to(self.data)
        if run.record is not None and (observer := self.observers.pop(run.actor, None)) is not None:
            observer()
        if self.on_effect is not None:
            self.on_effect(run)

    def notify_all(self) -> None:
        """Calls all observers, because a snapshot has replaced the state."""
        observers, self.observers = self.observers, {}
        for observer in observers.values():
            observer()

    def snapshot(self) -> Iterator[bytes]:
        """The state of this moment, for any thread (spec REPLICA-5)."""
        parts = self.data.copy().parts()
        return (pack_values(list(chain.from_iterable(zip(*part, strict=True)))) for part in parts)

    def restore(self, chunks: Iterator[bytes]) -> None:
        """Replaces the state in one step at the end, so any thread may call it. Raises ValueError."""
        data, rest, last = SortedMap(), list[Any](), b""
        for values in read_values(chunks):
            rest += values
            items, rest = (rest[:-1], rest[-1:]) if len(rest) % 2 else (rest, [])
            keys = [last, *items[::2]]
            if not {bytes}.issuperset(map(type, items)) or not all(map(bytes.__lt__, keys, keys[1:])):
                raise ValueError(f"the state of {REPLICAS} holds no bins in the order of their keys")
            data.extend(keys[1:], items[1::2])
            last = keys[-1]
        if rest:
            raise ValueError(f"the state of {REPLICAS} ends with a key")
        self.data = data


_STATUSES: Final = {"ok": Status.OK, "failed": Status.FAILED}

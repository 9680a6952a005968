"""`Invocation`: one message for one replicated actor, from its stored bytes to the writes that save it.

How it works. The invocation builds a new object from the bytes, and is the `ctx` of its `receive`. It collects
the reply, sent messages, timers and jobs. `save` turns them and the changed attributes into writes.

What must never happen: `receive` changes the stored data itself. So a failure only throws its invocation away.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count, filterfalse
from typing import Any, Final, NoReturn, cast, get_origin

from casty.actor import ActorRef, Operation, Timer
from casty.base import platform
from casty.base.arguments import checked_seconds, shown_value
from casty.base.sorted_map import end_of
from casty.errors import ActorNotFoundError, ActorStartError, MessageTooLargeError, SerializationError
from casty.raft.types import Millis
from casty.replicated.api.actor import ReplicatedActor, ReplicatedContext, ReplicatedRef, is_query
from casty.replicated.api.jobs import Done, Failed, Job, JobHandle
from casty.replicated.api.lazy import loaded_attributes
from casty.replicated.api.table import Table, open_table, state_of
from casty.replicated.api.table_state import Rows, TableState, split_row
from casty.replicated.execution.actor_class import ActorClass, Values
from casty.replicated.execution.migration import Migration, ShapeError
from casty.replicated.execution.transaction import Step, Transaction, UnreadableError
from casty.replicated.protocol import job_messages, job_results
from casty.replicated.protocol.context import encode_context
from casty.replicated.protocol.job_messages import Entry, Limits
from casty.replicated.protocol.replies import reply_in
from casty.replicated.protocol.requests import NIL, OK, Owner, Response
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.clock import due_after
from casty.replicated.store.keys import (
    DEAD,
    EVERY,
    IDLE,
    JOBS,
    KEPT,
    LAST_TOKEN,
    NO_NOTE,
    NOTES,
    ONCE,
    REPEATING,
    SHAPE,
    TIMERS,
    Attributes,
    Channel,
    Note,
    OutboxMessage,
    TimerKind,
)
from casty.replicated.store.state_machine import STAMP_BYTES, Writes
from casty.runtime.no_await import WAITS
from casty.runtime.registry import check_name
from casty.runtime.tracing import Tracing
from casty.values.packing import pack
from casty.values.registry import TypeRegistry
from casty.values.relocation import Moves
from casty.values.value_codec import ValueCodec

_set_attribute: Final = object.__setattr__
"""Bypasses any `__setattr__` of the user's class."""
_IDLE: Final = IDLE.encode()
_UNTRACED: Final = nullcontext()
_EPOCH: Final = datetime.fromtimestamp(0, UTC)

ONLY_REPLICATED: Final = (
    "`receive` reaches only those; for an ordinary actor, enqueue a job whose worker asks it"
)

JOB_SHARE: Final = 8
"""A job, its result and its error may each take this fraction of an entry, so that all fit into `Failed`."""

current: Final[ContextVar[Invocation | None]] = ContextVar("casty_invocation", default=None)
"""The invocation whose code runs now."""


@dataclass(frozen=True, slots=True)
class Environment:
    """What all invocations of one node share."""

    classes: Mapping[str, ActorClass]
    types: TypeRegistry
    moves: Moves
    states: ValueCodec
    """For what all members must be able to read later."""
    replies: ValueCodec
    tracing: Tracing | None
    bytes_max: int
    """The limit for the writes of a transaction, and for a reply."""
    invoke: Callable[[Invocation, bytes], Response]
    """Runs a message. Raises UnreadableError."""
    cluster_id: Callable[[], bytes | None]
    checks_sharing: bool = field(default_factory=lambda: platform.current().checks_states)


class TransactionRef[M](ReplicatedRef[M]):
    """A ref inside `receive`. It asks in the transaction, and sends through the outbox."""

    __slots__ = ()

    def __init__(self, address: str) -> None:
        self.address = address

    async def _send(self, msg: M, key: str | None) -> None:
        _sender_without(key).send(self, msg)

    async def _ask(self, msg: M, timeout: float | None, key: str | None = None) -> Any:
        return _sender_without(key).ask(self, msg)

    def observe(self, query: Any) -> NoReturn:
        raise RuntimeError(WAITS)

    async def terminated(self) -> NoReturn:
        raise RuntimeError(WAITS)


@dataclass(frozen=True, slots=True)
class StoredTimer:
    """A `Timer` that can be a part of the state."""

    key: bytes
    """`layout.TimerRecord.handle`."""

    def cancel(self) -> None:
        """Sends no further message."""
        _running("a timer").cancel_timer(self.key)

    @property
    def is_over(self) -> bool:
        """Whether no further message will come."""
        return _running("a timer").timer(self.key) is None


@dataclass(frozen=True, slots=True)
class StoredJob:
    """A `JobHandle` that can be a part of the state."""

    id: str
    key: bytes
    """`layout.job_key`."""

    def cancel(self) -> None:
        _running("the handle of a job").cancel_job(self.key)

    @property
    def is_over(self) -> bool:
        return _running("the handle of a job").queue_of(self.key) is None


def _running(what: str) -> Invocation:
    if (invocation := current.get()) is None or invocation.has_ended:
        raise RuntimeError(f"{what} works only until `receive` returns")
    return invocation


def _sender_without(key: str | None) -> Invocation:
    if key is not None:
        raise TypeError("a message from `receive` takes effect exactly once, so it needs no idempotency_key")
    return _running("a ref of a replicated actor")


class Invocation(ReplicatedContext[Any]):
    """`sender` is None unless a client has sent the message."""

    def __init__(
        self, environment: Environment, transaction: Transaction, address: str, sender: Owner | None = None
    ) -> None:
        self.environment = environment
        self.transaction = transaction
        self.address = address
        self.sender = sender
        self.has_caller = sender is not None
        """Whether the reply goes to a client or an asking actor. False for timers and outbox messages."""
        self.name, _, self.key = address.partition("/")
        self._view = view = transaction.view
        self.data, self.counts = transaction.state_of(address)
        self.time = view.now / 1000
        self.actor_key = store_keys.actor_key(address)
        self.record = self.data.get(self.actor_key)
        self.is_new = self.record is None
        self.stamps = view.stamps
        """None in a query."""
        self.writes = Writes()
        """Those of the timers and jobs so far. `save` adds all others."""
        self.answer: bytes | None = None
        self.sent: list[tuple[Channel, OutboxMessage]] = []
        self.previous: Step | None = None
        self._enqueued: dict[str, list[tuple[bytes, Entry]]] = {}
        """By their queues. A queue gets them in one message, because each message loads and saves it."""
        self.has_ended = False
        self._is_stopped = False
        self._tables: dict[int, Table[Any, Any]] = {}
        """The stored ones that were loaded, by number."""
        self._row_bytes = 0
        self._stored: Attributes = {}
        self.unloaded: Attributes = {}
        """The stored attributes that have not been decoded. Unless assigned to, they are saved unchanged."""
        self.is_partly_loaded = False
        self._class: ActorClass
        """Set by `load`."""
        self._kept: Attributes = {}
        self._others: Mapping[str, object] = {}
        self._notes: Mapping[str, Note] = {}
        self._is_converted = False

    def end(self) -> None:
        """Lets each later use of the context fail."""
        self.has_ended = True

    def forbid_writes(self) -> None:
        """Makes this the invocation of a query."""
        self.stamps = None

    def begin_with(self, writes: Writes) -> None:
        """Lets the invocation see and include these changes of its timers and jobs."""
        self.writes.keys |= writes.keys

    # ---------------------------------------------------------------------------------------------- loading

    def load(self, actor_class: ActorClass) -> ReplicatedActor[Any]:
        """A new object with the stored state. Raises UnreadableError, and the errors of the constructor."""
        self._class = actor_class
        actor = object.__new__(actor_class.kind)
        _set_attribute(actor, "context", self)
        if self.record is None:
            values = actor_class.initial()
        else:
            self._stored, notes = store_keys.split_record(self.record)
            shape, _ = notes.pop(SHAPE, (None, ()))
            self._notes = notes
            has_same_types = actor_class.is_built_in or shape == actor_class.shape
            if has_same_types and self._stored.keys() == actor_class.attributes:
                self.unloaded = self._stored.copy()
                self.is_partly_loaded = True
                for name in actor_class.eager:
                    self.load_attribute(actor, name)
                return actor
            values = self._decode_and_migrate()
        for name, value in values.items():
            _set_attribute(actor, name, value)
        return actor

    def load_attribute(self, actor: object, name: str) -> object:
        """Decodes an unloaded attribute, sets it on the actor, and returns it.

        Raises:
            UnreadableError: Decoding failed. The transaction is aborted even if `receive` catches the error.
        """
        try:
            value = self._decode(name)
        except SerializationError as error:
            raise self.transaction.abort(self._unreadable(error)) from error
        del self.unloaded[name]
        _set_attribute(actor, name, value)
        return value

    def load_remaining(self, actor: object) -> None:
        """Loads all unloaded attributes, and puts the instance dictionary in the stored order."""
        if not self.is_partly_loaded:
            return
        values = loaded_attributes(actor)
        for name in self._stored:
            if name in values:
                values[name] = values.pop(name)
            elif name in self.unloaded:
                self.load_attribute(actor, name)
        self.unloaded.clear()
        self.is_partly_loaded = False

    def _unreadable(self, why: object) -> UnreadableError:
        text = f"the state of {self.address} cannot be read: {why}"
        return UnreadableError("UnreadableState", text, self.address)

    def _decode_and_migrate(self) -> Values:
        """Decodes a whole record that another version may have written, converting it where necessary."""
        actor_class = self._class
        stored = self._stored
        notes = self._notes
        try:
            if stored.keys() == actor_class.attributes:
                values: Values = {}
                is_usual = True
                for name in stored:
                    values[name] = self._decode(name)
                    is_usual &= type(values[name]) is actor_class.usual.get(name)
                if is_usual or not actor_class.misfits(values, notes):
                    return values
            self.transaction.begin_conversion()
            migration = Migration(actor_class, stored, notes)
            values, self._others, unread, self._is_converted = migration.fit(self._decode)
            if not self._is_converted:
                self.transaction.cancel_conversion()
            self._kept = {name.removesuffix(KEPT) + KEPT: stored[name] for name in unread}
            self._tables = {at: table for at, table in self._tables.items() if at not in self._kept.values()}
            return values
        except (SerializationError, ShapeError, ActorStartError) as error:
            raise self._unreadable(error) from error

    def check(
        self, actor_class: ActorClass, start: bytes, end_of_step: Callable[[int], bytes | None]
    ) -> bytes | None:
        """Loads the actor, and reads its rows from the key `start` on. Unless it is a query, `writes` then
        store all of these as this code does.

        `end_of_step` gets the bytes that the loading has read. It returns the first row that is left for the
        next call, or None; so does this method.

        Raises like `load`, and like `save` if the attributes cannot be saved.
        """
        actor = self.load(actor_class)
        self.load_remaining(actor)
        rest = end_of_step(len(self.record or b"") + self._row_bytes)
        stop = rest or end_of(store_keys.ROWS)
        used = set(map(id, actor_class.values_of(actor).values()))
        for number, table in self._tables.items():
            prefix = store_keys.table_prefix(self.address, number)
            if id(table) in used and max(start, prefix) < min(stop, end_of(prefix)):
                for _, row in self.data.items(max(start, prefix), min(stop, end_of(prefix))):
                    table.get(self._decode_row(split_row(row)[0]))
        if self.transaction.unreadable is not None:
            raise self.transaction.unreadable
        attributes = self._encode(actor_class, actor)
        if self.stamps is not None and (self.writes or attributes != (self.record or b"")[STAMP_BYTES:]):
            self.writes.keys[self.actor_key] = next(self.stamps) + attributes
        return rest

    def _decode(self, name: str) -> object:
        """Decodes a stored attribute, or opens it if it is a table. Raises SerializationError."""
        data = self._stored[name]
        try:
            if not isinstance(data, int):
                return self.environment.states.decode(data)
            note = self._notes.get(name.removesuffix(KEPT), NO_NOTE)
            samples, fault = self._class.samples_in(note) if note[1] else (None, "")
        except SerializationError as error:
            raise SerializationError(f"attribute {name.removesuffix(KEPT)!r}: {error}") from error
        rows = Rows(self.data, store_keys.table_prefix(self.address, data), self._decode_row, fault)
        return self._tables.setdefault(data, open_table(TableState(rows, samples)))

    def _decode_row(self, data: bytes) -> object:
        self._row_bytes += len(data)
        try:
            return self.environment.states.decode(data)
        except SerializationError as error:
            text = f"a row of {self.address} cannot be read: {error}"
            raise self.transaction.abort(
                UnreadableError("UnreadableState", text, self.address, data)
            ) from error

    # ------------------------------------------------------------------------------------------ the context

    @property
    def self_ref(self) -> ReplicatedRef[Any]:
        return TransactionRef(self.address)

    def ref(self, name: str, actor: Callable[..., ReplicatedActor[Any]] | None = None) -> ReplicatedRef[Any]:
        check_name(name)
        head, _, key = name.partition("/")
        if head.startswith("$"):
            raise ValueError(f"names with $ belong to Casty; no actor of yours is {name!r}")
        if (actor_class := self.environment.classes.get(head)) is None:
            raise ActorNotFoundError(f"no replicated actors have the name {head!r}: {ONLY_REPLICATED}")
        kind: Any = None if actor is actor_class.kind else get_origin(actor) or actor
        if kind is not None and not issubclass(actor_class.kind, kind):
            raise TypeError(f"actor {name!r} is a {actor_class.kind.__qualname__}, not a {kind.__qualname__}")
        return TransactionRef(store_keys.address_of(head, key))

    def reply(self, value: object, to: object = None) -> None:
        self._require_running()
        if self.answer is None:
            try:
                self.answer = self.environment.replies.encode(value)
            except SerializationError as error:
                hint = "; use dict(table)" if Table.__module__ in str(error) else ""
                raise SerializationError(f"the reply cannot be sent: {error}{hint}") from None

    def stop(self) -> None:
        self._require_running()
        self._is_stopped = True

    def ask(self, ref: ReplicatedRef[Any], message: object) -> Any:
        """See `ReplicatedContext.ref`."""
        if not self.transaction.may_ask:
            raise RuntimeError(
                "the query of changes() cannot ask other actors, because it follows only its own"
            )
        if self.stamps is None and not is_query(message):
            raise RuntimeError(
                f"a query asks only queries, because it changes nothing; {type(message).__qualname__} is none"
            )
        self.transaction.check_ask(_checked_address(ref))
        with self._around("ask", ref, message):
            response = self._call(ref.address, self._encoded(ref.address, message))
            if response.status == OK and response.data == NIL:
                return None
            return reply_in(self.environment.replies, response, ref.address, message)

    def _call(self, address: str, message: bytes) -> Response:
        """Runs another actor in this transaction. Its changes of context variables do not stay."""
        if self.transaction.unreadable is not None:
            raise self.transaction.unreadable
        callee = Invocation(self.environment, self.transaction, address)
        callee.stamps = self.stamps
        callee.has_caller = True
        return copy_context().run(self.environment.invoke, callee, message)

    def send(self, ref: ReplicatedRef[Any], message: object) -> None:
        """See `ReplicatedContext.ref`."""
        self._require_stamps("send")
        data = self._encoded(_checked_address(ref), message)
        sent = OutboxMessage(self._view.now, data, self._context(), self._new_id("send", message, ref.address))
        self.sent.append((Channel(ref.address, self.address), sent))

    def new_stamp(self, call: str) -> bytes:
        return next(self._require_stamps(call))

    def _new_id(self, purpose: str, value: object, *details: str) -> bytes:
        """The id of a timer, a sent message or a job (spec JOB-2). A new one of another type changes none."""
        kind = (purpose, type(value).__qualname__, *details)
        number = self.counts.get(kind, 0)
        self.counts = {**self.counts, kind: number + 1}
        return ids.derive(self.transaction.cause, self.address, kind, number)

    def _context(self) -> bytes | None:
        return encode_context(self.environment.tracing, self.environment.replies)

    def _around(
        self, operation: Operation, ref: ActorRef[Any], value: object
    ) -> AbstractContextManager[object]:
        tracing = self.environment.tracing
        return _UNTRACED if tracing is None else tracing.around(operation, ref, value)

    def new_token(self) -> int:
        """A fencing token for a lease: above all earlier ones, also those of a cluster before a restore."""
        self._require_stamps("take a lease")
        token = max(int.from_bytes(self._get(LAST_TOKEN) or b"") + 1, self._view.commit_index)
        self.writes.keys[LAST_TOKEN] = token.to_bytes(8)
        return token

    def _get(self, key: bytes) -> bytes | None:
        keys = self.writes.keys
        return keys[key] if key in keys else self.data.get(key)

    def _encoded(self, address: str, message: object) -> bytes:
        """A stored message that its receiver cannot take would hold up all later ones, so it fails here."""
        receiver = self.environment.classes.get(address.partition("/")[0])
        if receiver is not None and (refusal := receiver.refusal(message)):
            raise TypeError(f"the message for {address} is not sent: {refusal}")
        if type(message) is Done:  # an actor passes it on
            done = cast("Done[object]", message)
            return self.environment.states.encode(
                Done(done.job, job_results.marked(done.job, done.result), done.id)
            )
        return self.environment.states.encode(message)

    def _require_running(self) -> None:
        if current.get() is not self or self.has_ended:
            raise RuntimeError("the context of a replicated actor works only until `receive` returns")

    def _require_stamps(self, call: str) -> Iterator[bytes]:
        self._require_running()
        if self.stamps is None:
            raise RuntimeError(f"a query cannot {call}, because it changes nothing; derive it from Request")
        return self.stamps

    # ------------------------------------------------------------------------------------------------- jobs

    def enqueue(self, job: Job[Any]) -> JobHandle:
        stamp, own = self.new_stamp("enqueue a job"), self.environment.classes[self.name]
        if not isinstance(cast("object", job), Job):
            raise TypeError(f"enqueue() takes a Job, not {shown_value(job)}")
        if fields := [name for name in Limits._fields if name in getattr(job, "__dict__", ())]:
            raise TypeError(f"{type(job).__qualname__}.{fields[0]} must be a ClassVar, because it is a limit")
        limits, data = Limits.of(type(job)), self.environment.states.encode(job)
        queue = self.queue_for(self.environment.types.codec_for(type(job)).name)
        if not store_keys.is_address(queue):
            raise ValueError(f"the name of {type(job).__qualname__} is too long; see register_type")
        job_id, key = self._new_id("job", job), store_keys.job_key(self.address, stamp)
        with self._around("enqueue", self.self_ref, job):
            takes_done, takes_failed = own.takes(Done, job), own.takes(Failed, job)
            entry = Entry(job_id, self.address, data, self._context(), takes_done, takes_failed, *limits)
            self.check_job_size(f"the job {type(job).__qualname__}", data + (entry.context or b""))
        self._enqueued.setdefault(queue, []).append((stamp, entry))
        self.writes.keys[key] = queue.encode()
        return StoredJob(ids.text_of(job_id), key)

    def queue_for(self, name: str) -> str:
        """The address of the queue for this class. A class that has moved keeps its queue (spec JOB-1)."""
        data, prefix = self._view.data, store_keys.actor_key(job_messages.PREFIX)
        if data.get(prefix + name.encode()) is None:
            others = [key[len(prefix) :].decode() for key, _ in data.with_prefix(prefix)]
            if len(found := self.environment.moves.meanings(name, others)) == 1:
                name = found[0]
        return job_messages.PREFIX + name

    def check_job_size(self, what: str, data: bytes) -> None:
        """Raises MessageTooLargeError."""
        if len(data) > (limit := self.environment.bytes_max // JOB_SHARE):
            raise MessageTooLargeError(f"{what} has {len(data):,} bytes; the limit is {limit:,}")

    def queue_of(self, key: bytes) -> str | None:
        """The address of the queue that has the job with this key; None if it is over."""
        if not key.startswith(store_keys.prefix_of(JOBS, self.address)):
            raise RuntimeError(f"the job belongs to another actor than {self.address}")
        queue = self._get(key)
        return None if queue is None else queue.decode()

    def cancel_job(self, key: bytes) -> None:
        self._require_stamps("cancel a job")
        if (queue := self.queue_of(key)) is None:
            return
        self._pass_jobs_on()
        self.ask_queue(queue, job_messages.cancel(stamp := key[-STAMP_BYTES:]))
        if self._view.data.get(letter := Channel(queue, self.address).prefix(DEAD) + stamp) is not None:
            self.writes.keys[letter] = self.writes.keys[key] = None  # so no operator can send it again

    def _pass_jobs_on(self) -> None:
        while self._enqueued:
            queue = next(iter(self._enqueued))
            self.ask_queue(queue, job_messages.enqueue(*self._enqueued.pop(queue)))

    def ask_queue(self, queue: str, message: bytes) -> object:
        return reply_in(self.environment.replies, self._call(queue, message), queue, message)

    # ----------------------------------------------------------------------------------------------- timers

    def send_after(self, delay: float | timedelta, msg: Any) -> Timer:
        seconds = max(0.0, delay.total_seconds()) if isinstance(delay, timedelta) else delay
        return self._start_timer(ONCE, *self._due("delay", seconds, 0.0), msg)

    def send_at(self, time: datetime, msg: Any) -> Timer:
        if not isinstance(cast("object", time), datetime):
            raise TypeError(f"time must be a datetime, not {shown_value(time)}")
        if time.utcoffset() is None:
            raise ValueError(
                f"time must have a time zone, because the next leader may be in another one: {time}"
            )
        due = -((_EPOCH - time) // timedelta(milliseconds=1))  # rounded up
        return self._start_timer(ONCE, max(due, self._view.now), 0, msg, str(due))

    def send_every(self, interval: float | timedelta, msg: Any) -> Timer:
        return self._start_timer(EVERY, *self._due("interval", interval, 0.001), msg)

    def send_when_idle(self, seconds: float | timedelta, msg: Any) -> Timer:
        return self._start_timer(IDLE, *self._due("seconds", seconds, 0.001), msg)

    def _due(self, name: str, duration: float | timedelta, least: float) -> tuple[int, int]:
        """When a timer is due, and its duration in milliseconds."""
        seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
        millis = math.ceil(1000 * checked_seconds(name, seconds, least=least))
        if millis / 1000 < seconds:  # The product was rounded down to a whole number.
            millis += 1
        return due_after(self._view.now, millis), millis

    def _start_timer(self, kind: TimerKind, due: int, interval: int, message: object, *details: str) -> Timer:
        timer = store_keys.TimerRecord(
            self.address,
            Millis(due),
            self.new_stamp("start a timer"),
            self._encoded(self.address, message),
            self._context(),
            kind,
            0 if kind == ONCE else interval,
            self._new_id("timer", message, *details),
        )
        return StoredTimer(timer.write_to(self.writes))

    def timer(self, handle: bytes) -> store_keys.TimerRecord | None:
        """The timer of this actor with that handle; None if it is over."""
        if not handle.startswith(
            (store_keys.prefix_of(TIMERS, self.address), store_keys.prefix_of(REPEATING, self.address))
        ):
            raise RuntimeError(f"the timer belongs to another actor than {self.address}")
        return store_keys.TimerRecord.find(handle, self._get)

    def cancel_timer(self, handle: bytes) -> None:
        if handle.startswith(
            store_keys.prefix_of(TIMERS, self.address)
        ):  # a one-shot timer's handle is its key
            if self._get(handle) is not None:
                self.writes.keys[handle] = None
                self.writes.keys[store_keys.due_key(handle)] = None
        elif (timer := self.timer(handle)) is not None:
            timer.delete_in(self.writes)

    # ----------------------------------------------------------------------------------------------- saving

    def save(self, actor_class: ActorClass, actor: ReplicatedActor[Any]) -> None:
        """Adds the actor's state and sent messages to `writes`. Raises SerializationError and TypeError."""
        stamps = self.stamps
        assert stamps is not None, "a query saves nothing"
        if self._enqueued:
            self._pass_jobs_on()
        if self._is_stopped:
            self._delete_actor()
        else:
            attributes = self._encode(actor_class, actor)
            self._restart_idle_timers()
            if self.record is None or attributes != self.record[STAMP_BYTES:] or self.writes:
                self.writes.keys[self.actor_key] = next(stamps) + attributes
        for channel, sent in self.sent:
            self.writes.keys[channel.prefix() + next(stamps)] = sent.encode()

    def _delete_actor(self) -> None:
        writes = self.writes
        writes.keys = {key: None for key, value in writes.keys.items() if value is None}
        store_keys.delete_actor(writes, self.address, self.data)

    def _restart_idle_timers(self) -> None:
        if self.data.first(idle := store_keys.prefix_of(REPEATING, self.address) + _IDLE) is not None:
            for handle, _ in self.data.with_prefix(idle):
                if (timer := self.timer(handle)) is not None:
                    timer.move_in(self.writes, due_after(self._view.now, timer.interval))

    def _encode(self, actor_class: ActorClass, actor: ReplicatedActor[Any]) -> bytes:
        """The attributes as the record holds them. It also adds the writes of the tables."""
        values = actor_class.values_of(actor)
        present = self.unloaded | values
        if present.keys() != actor_class.attributes:
            raise actor_class.names_error(present)
        # Starting from the record keeps the unloaded attributes, and makes the order independent of use.
        attributes = self._stored.copy() if self.is_partly_loaded else {}
        if self._others:
            values = values | {name + KEPT: value for name, value in self._others.items()}
        unusual: Values = {}
        for name, value in values.items():
            if type(value) is not actor_class.usual.get(name):
                unusual[name] = value
            if type(value) is Table:
                attributes[name] = b""  # reserves the position for the table's number
            else:
                attributes[name] = actor_class.encode(name, value)
        if unusual:
            self._save_tables(actor_class, unusual, attributes)
        if self.environment.checks_sharing and self.name in self.environment.classes:
            actor_class.check_sharing(values)
        attributes |= self._kept
        # Delete the rows of replaced tables, including those that were never loaded.
        for number in self._stored.values():
            if type(number) is int and number not in attributes.values():
                self.writes.delete_prefix(store_keys.table_prefix(self.address, number))
        notes = self._notes_for(values, unusual)
        data = pack(attributes | {NOTES: notes} if notes else attributes)
        if self._is_converted and (size := len(data) + self.writes.size()) > self.environment.bytes_max:
            why = f"its conversion writes {size:,} bytes, and the limit is {self.environment.bytes_max:,}"
            remedy = "let `migrate` give the old value another name, and move its content in several messages"
            raise self._unreadable(f"{why}; {remedy}")
        return data

    def _notes_for(self, values: Values, unusual: Values) -> dict[str, Note]:
        """The notes of the new record. `unusual` are those of the loaded `values` that may need one."""
        actor_class = self._class
        notes: dict[str, Note] = {}
        has_shape = bool(actor_class.shape) and not self._kept and not self._others
        if unusual and not actor_class.is_built_in:
            notes = actor_class.notes_for(unusual, self._notes)
            has_shape = has_shape and not actor_class.needs_check_on_load(unusual, notes)
        for name, note in self._notes.items():
            is_untouched = name in self.unloaded and name not in values
            if is_untouched or name + KEPT in self._kept:
                notes[name] = note
        if len(notes) > 1:
            notes = dict(sorted(notes.items()))  # the order of use must not change the bytes
        if has_shape:
            notes[SHAPE] = (actor_class.shape, ())
        return notes

    def _save_tables(self, actor_class: ActorClass, values: Values, attributes: Attributes) -> None:
        """Saves the tables among these values, and puts their numbers into `attributes`."""
        unsaved = {id(table): number for number, table in self._tables.items()}
        saved: set[int] = set()
        for name, table in values.items():
            if table.__class__ is not Table:
                continue
            if id(table) in saved:
                raise TypeError(f"two attributes of {actor_class.kind.__qualname__} hold the same Table")
            saved.add(id(table))
            if (number := unsaved.pop(id(table), None)) is None:
                taken = {*self._stored.values(), *attributes.values()}
                number, table = next(filterfalse(taken.__contains__, count())), Table(table)
            attributes[name] = number
            if state_of(table).is_used():
                prefix = store_keys.table_prefix(self.address, number)
                state_of(table).save(prefix, partial(actor_class.encode, name), self.writes)


def _checked_address(ref: ReplicatedRef[Any]) -> str:
    """A ref in a message may hold any text."""
    check_name(ref.address)
    if ref.address.startswith("$") or not store_keys.is_address(ref.address):
        raise ValueError(f"no replicated actor of yours can have the name {ref.address!r}")
    return ref.address

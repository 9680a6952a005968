"""`Transaction`: one message for one replicated actor, from its stored bytes to the writes that save it.

How it works. The transaction builds a new object from the bytes, and is the `ctx` of its `receive`. It collects
replies, sent messages and timers. `save` turns them and the changed attributes into writes.

What must never happen: `receive` changes the stored data itself. So a failure needs no rollback: its
transaction is thrown away.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import Any, Final, NamedTuple, NoReturn, get_origin

from casty.actor import ActorRef, Receiver, Timer
from casty.base import platform
from casty.base.arguments import checked_seconds
from casty.errors import SerializationError
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.actor import Recipient, ReplicatedActor, ReplicatedContext
from casty.replicated.actor_class import ActorClass, ShapeError
from casty.replicated.layout import (
    EVERY,
    IDLE,
    KEPT,
    LAST_TOKEN,
    ONCE,
    REPEATING,
    ROWS,
    TIMERS,
    Attributes,
    Channel,
    OutboxMessage,
    TimerKind,
)
from casty.replicated.pending import View
from casty.replicated.store import STAMP_BYTES, Writes
from casty.replicated.table import Rows, Table, split_row
from casty.runtime.no_await import WAITS
from casty.runtime.registry import check_name
from casty.values.packing import pack
from casty.values.value_codec import ValueCodec

DUE_KEYS_MAX: Final = 100
"""`stop` deletes so many due keys, so that it fits an entry. The leader deletes the others at their times."""

_IDLE: Final = IDLE.encode()

current: Final[ContextVar[Transaction | None]] = ContextVar("casty_transaction", default=None)
"""The transaction whose code runs now."""


class UnreadableError(Exception):
    """This version of the program cannot run a message. Another version may be able to.

    `kind` is the type of the error for the asker. `row` is the stored value that cannot be read, if it is part
    of a table.
    """

    def __init__(self, kind: str, text: str, row: bytes | None = None) -> None:
        super().__init__(text)
        self.kind = kind
        self.row = row


class Owner(NamedTuple):
    """The client or node that has sent a message, as its certificate shows it (spec SESSION-1)."""

    name: str
    """Its role and its name; empty without TLS."""
    is_member: bool


@dataclass(frozen=True, slots=True)
class Environment:
    """What all transactions of one node share."""

    classes: Mapping[str, ActorClass]
    states: ValueCodec
    """For what all members must be able to read later."""
    messages: ValueCodec
    """For the messages of clients, and for those to ordinary actors."""
    replies: ValueCodec
    encode_context: Callable[[], bytes | None]
    """The context variables of the caller that travel with messages."""


class OutboxRef[M](ActorRef[M]):
    """A ref inside `receive`. Its messages go to the outbox."""

    __slots__ = ("_node_id", "is_replicated")

    def __init__(self, address: str, node_id: str | None = None, *, is_replicated: bool = False) -> None:
        self.address = address
        self.is_replicated = is_replicated
        self._node_id = node_id

    @property
    def node_id(self) -> str | None:
        return self._node_id

    async def send(self, msg: M) -> None:
        _running("a ref of a replicated actor").send(self, msg)

    def _ask(self, msg: M, timeout: float | None) -> NoReturn:
        raise RuntimeError(WAITS)

    async def terminated(self) -> NoReturn:
        raise RuntimeError(WAITS)


@dataclass(frozen=True, slots=True)
class StoredTimer:
    """A `Timer` that can be a part of the state."""

    key: bytes
    """`layout.Timer.handle`."""

    def cancel(self) -> None:
        """Sends no further message."""
        _running("a timer").cancel_timer(self.key)

    @property
    def is_over(self) -> bool:
        """Whether no further message will come."""
        return _running("a timer").timer(self.key) is None


def _running(what: str) -> Transaction:
    if (transaction := current.get()) is None:
        raise RuntimeError(f"{what} works only until `receive` returns")
    return transaction


class Transaction(ReplicatedContext[Any]):
    """Reads the view, which must not change meanwhile. `sender` is None unless a client has sent the
    message."""

    def __init__(self, environment: Environment, view: View, address: str, sender: Owner | None = None) -> None:
        self.address = address
        self.sender = sender
        self.name, _, self.key = address.partition("/")
        self.time = view.now / 1000
        self.actor_key = layout.actor_key(address)
        self.record = view.data.get(self.actor_key)
        self.is_new = self.record is None
        self.stamps = view.stamps
        """None in a query."""
        self.writes = Writes()
        """Those of the timers so far. `save` adds all others."""
        self.answer: bytes | None = None
        self.sent: list[tuple[Channel, OutboxMessage]] = []
        self.unreadable: UnreadableError | None = None
        """It fails the message, even if `receive` has caught it."""
        self._environment = environment
        self._view = view
        self._data = view.data
        self._is_stopped = False
        self._tables: dict[int, Table[Any, Any]] = {}
        """The stored ones that were loaded, by number."""
        self._stored: Attributes = {}
        self._kept: Attributes = {}
        self._others: Mapping[str, object] = {}

    def forbid_writes(self) -> None:
        """Makes this the transaction of a query."""
        self.stamps = None

    def begin_with(self, writes: Writes) -> None:
        """Lets the transaction see and include these changes of its timers."""
        self.writes.keys |= writes.keys

    # ---------------------------------------------------------------------------------------------- loading

    def load(self, actor_class: ActorClass) -> ReplicatedActor[Any]:
        """A new object with the stored state. Raises UnreadableError, and the errors of the constructor."""
        if self.record is None:
            return actor_class.create(actor_class.initial())
        stored = self._stored = layout.attributes_of(self.record)
        try:
            if stored.keys() == actor_class.attributes:
                return actor_class.create({name: self._attribute(name) for name in stored})
            values, self._others, unread = actor_class.fit(stored, self._attribute)
            self._kept = {name.removesuffix(KEPT) + KEPT: stored[name] for name in unread}
            return actor_class.create(values)
        except (SerializationError, ShapeError) as error:
            text = f"the state of {self.address} cannot be read: {error}"
            raise UnreadableError("UnreadableState", text) from error

    def check(self, actor_class: ActorClass) -> None:
        """Loads the actor, and reads each row of its tables without keeping it.

        Raises like `load`, and like `save` if the attributes cannot be saved.
        """
        actor = self.load(actor_class)
        used = set(map(id, actor_class.values_of(actor).values()))
        for number, table in self._tables.items():
            if id(table) in used:
                for _, row in self._data.with_prefix(layout.table_prefix(self.address, number)):
                    for part in split_row(row):
                        self._decode_row(part)
        if self.unreadable is not None:
            raise self.unreadable
        self._encode(actor_class, actor)

    def _attribute(self, name: str) -> object:
        stored = self._stored[name]
        if isinstance(stored, int):
            rows = Rows(self._data, layout.table_prefix(self.address, stored), self._decode_row)
            return self._tables.setdefault(stored, Table.stored_at(rows))
        try:
            return self._environment.states.decode(stored)
        except SerializationError as error:
            raise SerializationError(f"attribute {name.removesuffix(KEPT)!r}: {error}") from error

    def _decode_row(self, data: bytes) -> object:
        try:
            return self._environment.states.decode(data)
        except SerializationError as error:
            text = f"a row of {self.address} cannot be read: {error}"
            self.unreadable = UnreadableError("UnreadableState", text, data)
            raise self.unreadable from error

    # ------------------------------------------------------------------------------------------ the context

    @property
    def self_ref(self) -> ActorRef[Any]:
        return OutboxRef(self.address, is_replicated=True)

    def ref(self, name: str, actor: type[Receiver[Any]] | None = None) -> Recipient[Any]:
        check_name(name)
        head, _, key = name.partition("/")
        if head.startswith("$"):
            raise ValueError(f"names with $ belong to Casty; no actor of yours is {name!r}")
        kind, actor_class = get_origin(actor) or actor, self._environment.classes.get(head)
        if actor_class is not None and kind is not None and not issubclass(actor_class.kind, kind):
            raise TypeError(f"actor {name!r} is a {actor_class.kind.__qualname__}, not a {kind.__qualname__}")
        if actor_class is not None or (kind is not None and issubclass(kind, ReplicatedActor)):
            return OutboxRef(layout.address_of(head, key), is_replicated=True)
        return OutboxRef(name)

    def reply(self, value: object, to: object = None) -> None:
        self._require_running()
        if self.answer is None:
            try:
                self.answer = self._environment.replies.encode(value)
            except SerializationError as error:
                hint = "; use dict(table)" if Table.__module__ in str(error) else ""
                raise SerializationError(f"the reply cannot be sent: {error}{hint}") from None

    def stop(self) -> None:
        self._require_running()
        self._is_stopped = True

    def send(self, ref: ActorRef[Any], message: object) -> None:
        """See `Recipient.send`."""
        self._require_stamps("send")
        if ref.name is None or ref.address.startswith("$"):
            raise TypeError(f"a replicated actor sends only to your actors that have a name, not to {ref}")
        check_name(ref.address)  # a ref in a message may hold any text
        if isinstance(ref, OutboxRef) and ref.is_replicated and not layout.is_address(ref.address):
            raise ValueError(f"no replicated actor can have the name {ref.address!r}")
        delivery_id = platform.current().random.randbytes(16)
        context = self._environment.encode_context()
        sent = OutboxMessage(self._view.now, self._encoded(ref, message), context, delivery_id)
        self.sent.append((Channel(ref.address, ref.node_id or "", self.address), sent))

    def new_token(self) -> int:
        """A fencing token for a lease: above all earlier ones, also those of a cluster before a restore."""
        self._require_stamps("take a lease")
        token = max(int.from_bytes(self._get(LAST_TOKEN) or b"") + 1, self._view.commit_index)
        self.writes.keys[LAST_TOKEN] = token.to_bytes(8)
        return token

    def _get(self, key: bytes) -> bytes | None:
        keys = self.writes.keys
        return keys[key] if key in keys else self._data.get(key)

    def _encoded(self, ref: ActorRef[Any], message: object) -> bytes:
        """A stored message that its receiver cannot take would hold up all later ones, so it fails here."""
        receiver = self._environment.classes.get(ref.address.partition("/")[0])
        if receiver is None or ref.node_id is not None:
            return self._environment.messages.encode(message)
        if refusal := receiver.refusal(message):
            raise TypeError(f"the message for {ref} is not sent: {refusal}")
        return self._environment.states.encode(message)

    def _require_running(self) -> None:
        if current.get() is not self:
            raise RuntimeError("the context of a replicated actor works only until `receive` returns")

    def _require_stamps(self, call: str) -> Iterator[bytes]:
        self._require_running()
        if self.stamps is None:
            raise RuntimeError(f"a query cannot {call}, because it changes nothing; derive it from Request")
        return self.stamps

    # ----------------------------------------------------------------------------------------------- timers

    def send_after(self, delay: float, msg: Any) -> Timer:
        return self._start_timer(ONCE, checked_seconds("delay", delay), msg)

    def send_every(self, interval: float, msg: Any) -> Timer:
        return self._start_timer(EVERY, checked_seconds("interval", interval, least=0.001), msg)

    def send_when_idle(self, seconds: float, msg: Any) -> Timer:
        return self._start_timer(IDLE, checked_seconds("seconds", seconds, least=0.001), msg)

    def _start_timer(self, kind: TimerKind, seconds: float, message: object) -> Timer:
        stamp, delay = next(self._require_stamps("start a timer")), math.ceil(seconds * 1000)
        timer = layout.Timer(
            self.address,
            Millis(self._view.now + delay),
            stamp,
            self._encoded(self.self_ref, message),
            self._environment.encode_context(),
            kind,
            0 if kind == ONCE else delay,
        )
        timer.write_to(self.writes)
        return StoredTimer(timer.handle)

    def timer(self, handle: bytes) -> layout.Timer | None:
        """The timer of this actor with that handle; None if it is over."""
        if not handle.startswith((layout.prefix_of(TIMERS, self.address), self._repeating)):
            raise RuntimeError(f"the timer belongs to another actor than {self.address}")
        return layout.Timer.find(handle, self._get)

    def cancel_timer(self, handle: bytes) -> None:
        if (timer := self.timer(handle)) is not None:
            timer.delete_in(self.writes)

    @property
    def _repeating(self) -> bytes:
        return layout.prefix_of(REPEATING, self.address)

    # ----------------------------------------------------------------------------------------------- saving

    def save(self, actor_class: ActorClass, actor: ReplicatedActor[Any]) -> Writes:
        """All writes of the message. Raises SerializationError and TypeError."""
        stamps = self._require_stamps("save")
        if self._is_stopped:
            self._delete_actor()
        else:
            attributes = self._encode(actor_class, actor)
            self._restart_idle_timers()
            if self.writes or self.record is None or attributes != self.record[STAMP_BYTES:]:
                self.writes.keys[self.actor_key] = next(stamps) + attributes
        for channel, sent in self.sent:
            self.writes.keys[channel.prefix() + next(stamps)] = sent.encode()
        return self.writes

    def _delete_actor(self) -> None:
        writes = self.writes = Writes()
        timers = layout.prefix_of(TIMERS, self.address)
        writes.keys[self.actor_key] = None
        for prefix in (layout.prefix_of(ROWS, self.address), timers, self._repeating):
            writes.delete_prefix(prefix)
        for key, _ in islice(self._data.with_prefix(timers), DUE_KEYS_MAX):
            writes.keys[layout.due_key(key)] = None

    def _restart_idle_timers(self) -> None:
        if self._data.first(idle := self._repeating + _IDLE) is not None:
            for handle, _ in self._data.with_prefix(idle):
                if (timer := self.timer(handle)) is not None:
                    timer.move_in(self.writes, self._view.now + timer.interval)

    def _encode(self, actor_class: ActorClass, actor: ReplicatedActor[Any]) -> bytes:
        """The attributes as the record holds them. It also adds the writes of the tables."""
        values = actor_class.values_of(actor)
        actor_class.check_names(values)
        if self._others:
            values = values | {name + KEPT: value for name, value in self._others.items()}
        attributes: Attributes = {}
        tables: dict[str, Table[Any, Any]] = {}
        for name, value in values.items():
            if type(value) is Table:
                tables[name] = value
                attributes[name] = 0  # so that the attributes keep their order
            else:
                attributes[name] = actor_class.encode(name, value)
        if tables or self._tables:
            self._save_tables(actor_class, tables, attributes)
        return pack(attributes | self._kept if self._kept else attributes)

    def _save_tables(
        self, actor_class: ActorClass, tables: Mapping[str, Table[Any, Any]], attributes: Attributes
    ) -> None:
        """Also puts the number of each table into `attributes`."""
        used = set(map(id, tables.values()))
        if len(used) < len(tables):
            raise TypeError(f"two attributes of {actor_class.kind.__qualname__} hold the same Table")
        numbers = {id(table): number for number, table in self._tables.items()}
        for identity, number in numbers.items():
            if identity not in used:
                self.writes.delete_prefix(layout.table_prefix(self.address, number))
        free = (number for number in count() if number not in self._stored.values())
        for name, table in tables.items():
            is_loaded = id(table) in numbers
            number = attributes[name] = numbers[id(table)] if is_loaded else next(free)
            prefix, encode = layout.table_prefix(self.address, number), partial(actor_class.encode, name)
            Table.save(table if is_loaded else Table(table), prefix, encode, self.writes)

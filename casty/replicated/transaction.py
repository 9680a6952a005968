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
from typing import Any, Final, NoReturn, get_origin

from casty.actor import ActorRef, Receiver, Timer
from casty.base import platform
from casty.base.arguments import checked_seconds
from casty.base.sorted_map import SortedMap
from casty.errors import SerializationError
from casty.raft.types import Millis
from casty.replicated import layout
from casty.replicated.actor import Recipient, ReplicatedActor, ReplicatedContext
from casty.replicated.actor_class import EntityType, ShapeError
from casty.replicated.layout import EVERY, IDLE, KEPT, ONCE, ROWS, TIMERS, Attributes, Channel, Letter
from casty.replicated.store import VERSION_BYTES, Write
from casty.replicated.table import Rows, Table, split_row
from casty.runtime.no_await import WAITS
from casty.runtime.registry import check_name
from casty.values.packing import pack
from casty.values.value_codec import ValueCodec

DUE_KEYS_MAX: Final = 100
"""`stop` deletes so many due keys, so that it fits an entry. The leader deletes the others at their times."""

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


@dataclass(frozen=True, slots=True)
class Environment:
    """What all transactions of one node share."""

    entity_types: Mapping[str, EntityType]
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
    """Reads `data`, which must not change meanwhile. Without `stamps` it is that of a query."""

    def __init__(
        self,
        environment: Environment,
        data: SortedMap,
        address: str,
        now: Millis,
        stamps: Iterator[bytes] | None,
    ) -> None:
        self.address = address
        self.actor_key = layout.actor_key(address)
        self.record = data.get(self.actor_key)
        self.name, _, self.key = address.partition("/")
        self.time, self.is_new = now / 1000, self.record is None
        self.stamps = stamps
        self.answer: bytes | None = None
        self.sent: list[tuple[Channel, Letter]] = []
        self.unreadable: UnreadableError | None = None
        """It fails the message, even if `receive` has caught it."""
        self._environment = environment
        self._data = data
        self._now = now
        self._is_stopped = False
        self._timers: dict[bytes, Letter | None] = {}
        """The changed ones, by key."""
        self._tables: dict[int, Table[Any, Any]] = {}
        """The stored ones that were loaded, by number."""
        self._stored: Attributes = {}
        self._kept: Attributes = {}
        self._others: Mapping[str, object] = {}

    # ---------------------------------------------------------------------------------------------- loading

    def load(self, entity_type: EntityType) -> ReplicatedActor[Any]:
        """A new object with the stored state. Raises UnreadableError, and the errors of the constructor."""
        if self.record is None:
            return entity_type.create(entity_type.initial())
        stored = self._stored = layout.attributes_of(self.record)
        try:
            if stored.keys() == entity_type.attributes:
                return entity_type.create({name: self._attribute(name) for name in stored})
            values, self._others, unread = entity_type.fit(stored, self._attribute)
            self._kept = {name.removesuffix(KEPT) + KEPT: stored[name] for name in unread}
            return entity_type.create(values)
        except (SerializationError, ShapeError) as error:
            text = f"the state of {self.address} cannot be read: {error}"
            raise UnreadableError("UnreadableState", text) from error

    def check(self, entity_type: EntityType) -> None:
        """Loads the actor, and reads each row of its tables without keeping it.

        Raises like `load`, and like `save` if the attributes cannot be saved.
        """
        actor = self.load(entity_type)
        used = set(map(id, entity_type.values_of(actor).values()))
        for number, table in self._tables.items():
            if id(table) in used:
                for _, row in self._data.with_prefix(layout.table_prefix(self.address, number)):
                    for part in split_row(row):
                        self._decode_row(part)
        if self.unreadable is not None:
            raise self.unreadable
        self._encode(entity_type, actor)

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
        kind, entity_type = get_origin(actor) or actor, self._environment.entity_types.get(head)
        if entity_type is not None and kind is not None and not issubclass(entity_type.kind, kind):
            raise TypeError(f"actor {name!r} is a {entity_type.kind.__qualname__}, not a {kind.__qualname__}")
        if entity_type is not None or (kind is not None and issubclass(kind, ReplicatedActor)):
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
        letter = Letter(self._now, self._encoded(ref, message), self._environment.encode_context(), delivery_id)
        self.sent.append((Channel(ref.address, ref.node_id or "", self.address), letter))

    def _encoded(self, ref: ActorRef[Any], message: object) -> bytes:
        """A stored message that its receiver cannot take would hold up all later ones, so it fails here."""
        receiver = self._environment.entity_types.get(ref.address.partition("/")[0])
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

    def _start_timer(self, kind: bytes, seconds: float, message: object) -> Timer:
        key = layout.prefix_of(TIMERS, self.address) + kind + next(self._require_stamps("start a timer"))
        interval, data = math.ceil(seconds * 1000), self._encoded(self.self_ref, message)
        context = self._environment.encode_context()
        self._timers[key] = Letter(Millis(self._now + interval), data, context, 0 if kind == ONCE else interval)
        return StoredTimer(key)

    def timer(self, key: bytes) -> Letter | None:
        """The timer of this actor with that key; None if it is over."""
        if not key.startswith(layout.prefix_of(TIMERS, self.address)):
            raise RuntimeError(f"the timer belongs to another actor than {self.address}")
        if key in self._timers:
            return self._timers[key]
        stored = self._data.get(key)
        return None if stored is None else Letter.decode(stored)

    def cancel_timer(self, key: bytes) -> None:
        if self.timer(key) is not None:
            self._timers[key] = None

    def fire_timer(self, key: bytes, timer: Letter) -> None:
        """Ends a timer whose message is handled now, or sets its next time."""
        interval = timer.detail
        due = interval and timer.time + interval * (1 + (self._now - timer.time) // interval)
        self._timers[key] = timer._replace(time=due) if interval else None

    def timer_writes(self) -> Iterator[Write]:
        """The writes for the timers that have changed."""
        for key, timer in self._timers.items():
            if (stored := self._data.get(key)) is not None:
                yield [layout.due_key(key, layout.time_of(stored))]
            if timer is not None:
                yield [key, timer.encode()]
                yield [layout.due_key(key, timer.time), b""]
            elif stored is not None:
                yield [key]

    # ----------------------------------------------------------------------------------------------- saving

    def save(self, entity_type: EntityType, actor: ReplicatedActor[Any]) -> tuple[bytes | None, list[Write]]:
        """The record and the writes of a `Run`. Raises SerializationError and TypeError."""
        stamps, timers = self._require_stamps("save"), layout.prefix_of(TIMERS, self.address)
        record: bytes | None
        if self._is_stopped:
            record, writes = (
                b"",
                [layout.deletion(layout.prefix_of(ROWS, self.address)), layout.deletion(timers)],
            )
            for key, timer in islice(self._data.with_prefix(timers), DUE_KEYS_MAX):
                writes.append([layout.due_key(key, layout.time_of(timer))])
        else:
            attributes, writes = self._encode(entity_type, actor)
            if self._data.first(idle := timers + IDLE) is not None:
                for key, _ in self._data.with_prefix(idle):
                    if (letter := self.timer(key)) is not None:
                        self._timers[key] = letter._replace(time=self._now + letter.detail)
            if self._timers:
                writes += self.timer_writes()
            if self.record is None or attributes != self.record[VERSION_BYTES:]:
                record = next(stamps) + attributes
            else:
                record = next(stamps) if writes else None
        for channel, letter in self.sent:
            writes.append([channel.prefix() + next(stamps), letter.encode()])
        return record, writes

    def _encode(self, entity_type: EntityType, actor: ReplicatedActor[Any]) -> tuple[bytes, list[Write]]:
        values = entity_type.values_of(actor)
        entity_type.check_names(values)
        if self._others:
            values = values | {name + KEPT: value for name, value in self._others.items()}
        attributes: Attributes = {}
        tables: dict[str, Table[Any, Any]] = {}
        for name, value in values.items():
            if type(value) is Table:
                tables[name], attributes[name] = value, 0
            else:
                attributes[name] = entity_type.encode(name, value)
        writes = self._table_writes(entity_type, tables, attributes) if tables or self._tables else []
        return pack(attributes | self._kept if self._kept else attributes), writes

    def _table_writes(
        self, entity_type: EntityType, tables: Mapping[str, Table[Any, Any]], attributes: Attributes
    ) -> list[Write]:
        """Also puts the number of each table into `attributes`."""
        used = set(map(id, tables.values()))
        if len(used) < len(tables):
            raise TypeError(f"two attributes of {entity_type.kind.__qualname__} hold the same Table")
        numbers = {id(table): number for number, table in self._tables.items()}
        gone = [number for identity, number in numbers.items() if identity not in used]
        writes = [layout.deletion(layout.table_prefix(self.address, number)) for number in gone]
        free = (number for number in count() if number not in self._stored.values())
        for name, table in tables.items():
            is_loaded = id(table) in numbers
            number = attributes[name] = numbers[id(table)] if is_loaded else next(free)
            prefix, encode = layout.table_prefix(self.address, number), partial(entity_type.encode, name)
            writes += Table.writes_of(table if is_loaded else Table(table), prefix, encode)
        return writes

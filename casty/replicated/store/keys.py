"""What the keys and values of the store mean (spec REPLICA-6). Pure.

a actor                                    the stamp of its last change, and its attributes
r actor 0 table key                        a row
t actor 0 time stamp                       a timer
i actor 0 kind stamp                       the time of a timer that repeats
d time stamp actor                         nothing: all timers in the order of their times
o receiver 0 sender 0 stamp                a message in the outbox
x receiver 0 sender 0 stamp                a dead letter
j actor 0 stamp                            the class of a job whose result the actor still gets
y actor 0 key                              the first message with an idempotency key, and its response
f name                                     the switch of a feed of changes
c name 0 stamp                             the key of the actor that has changed with this stamp
l name                                     the highest of these stamps
g name 0 key                               the expiry time and the stamp of a deleted actor's tombstone
e time key                                 nothing: the keys that expire, in the order of their times
s session                                  its owner, its last serial, and when it was used
p session serial                           the replies of one batch, up to that serial
k                                          the last token of any lease
u name                                     why the actors of this name are paused; all, without a name
v queue                                    the place in its line before which all jobs are held
n name                                     the classes with this qualified name that versions have had together
m name                                     how far the migration of these actors has come
w                                          when the last erasure began, and the index of its state
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import Any, Final, Literal, NamedTuple, cast

from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import CONTROL
from casty.raft.types import Millis
from casty.replicated.store.ids import derive
from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES, Writes
from casty.values.packing import pack, unpack, unpack_small

ACTORS: Final = b"a"
ROWS: Final = b"r"
TIMERS: Final = b"t"
REPEATING: Final = b"i"
DUE: Final = b"d"
OUTBOX: Final = b"o"
DEAD: Final = b"x"
JOBS: Final = b"j"
IDEMPOTENCY: Final = b"y"
FEED_STATES: Final = b"f"
CHANGES: Final = b"c"
LAST_CHANGES: Final = b"l"
TOMBSTONES: Final = b"g"
EXPIRY: Final = b"e"
SESSIONS: Final = b"s"
REPLIES: Final = b"p"
LAST_TOKEN: Final = b"k"
PAUSES: Final = b"u"
READY_QUEUE_STARTS: Final = b"v"
MIGRATIONS: Final = b"m"
ERASURE: Final = b"w"
NAME_COLLISIONS: Final = b"n"

UNKNOWN_SUFFIX: Final = "?"
"""Follows the name of an attribute that the class did not have when the actor was last saved."""

BUILT_IN: Final = ("$jobs", "$lease")
"""The names of the replicated actors that belong to no application, in order."""

TIMER_TYPE: Final = "casty:Timer"
"""The name of the dataclass by which a state refers to a timer."""

ADDRESS_BYTES_MAX: Final = 255
OWN_ADDRESS_BYTES_MAX: Final = ADDRESS_BYTES_MAX + 32
"""The address of a lease has a prefix before a user's name."""

DUE_KEYS_MAX: Final = 100
"""Deleting an actor deletes so many due keys, so that it fits an entry. The leader deletes the others at their
times."""

type Attributes = dict[str, bytes | int]
"""The encoded value of each attribute, or the number of its table."""

type TypeMetadata = tuple[str, Sequence[tuple[bytes, bytes, int]]]
"""What an attribute was declared as, and the samples of a table's keys: each encoded, with its `sort_key` and
its count (spec REPLICA-6)."""

METADATA: Final = ""
"""The record has the notes under this name, which no attribute has."""
SHAPE: Final = ""
"""The name of the note that holds the `ActorClass.shape` of the class that wrote the record."""
NO_METADATA: Final[TypeMetadata] = ("", ())


# ------------------------------------------------------------------------------------------------------ actors

KEY_BYTES_MAX: Final = 255
"""Of an idempotency key."""


def address_of(name: str, key: str) -> str:
    """The address of the actor with this name and key."""
    return f"{name}/{key}" if key else name


def is_address(text: str) -> bool:
    """Whether a replicated actor can have this address."""
    name, slash, key = text.partition("/")
    most = OWN_ADDRESS_BYTES_MAX if name[:1] == "$" else ADDRESS_BYTES_MAX
    return bool(name) and bool(key or not slash) and len(text.encode()) <= most and not CONTROL.search(text)


def actor_key(address: str) -> bytes:
    return ACTORS + address.encode()


def version_of(record: bytes | None) -> bytes:
    """The stamp in the record of an actor; empty if there is no such actor."""
    return record[:REVISION_BYTES] if record is not None else b""


def attributes_of(record: bytes) -> Attributes:
    return split_record(record)[0]


def split_record(record: bytes) -> tuple[Attributes, dict[str, TypeMetadata]]:
    """The attributes, and the notes by their names without `KEPT`."""
    fields: dict[str, Any] = unpack_small(record[REVISION_BYTES:])
    return fields, fields.pop(METADATA) if METADATA in fields else {}


def looks_renamed(stored: Collection[str], attributes: Collection[str]) -> bool:
    """Whether the stored names lack one of the class, and have another one that no version has kept before."""
    has_other = any(name not in attributes and not name.endswith(UNKNOWN_SUFFIX) for name in stored)
    return has_other and any(name not in stored and name + UNKNOWN_SUFFIX not in stored for name in attributes)


def prefix_of(space: bytes, address: str) -> bytes:
    """The prefix of an actor's rows or timers, or of the messages for it."""
    return space + address.encode() + b"\0"


def ranges_of(address: str) -> list[tuple[bytes, bytes]]:
    """The ranges of all keys that an actor reads, in order."""
    prefixes = [prefix_of(space, address) for space in sorted((REPEATING, JOBS, ROWS, TIMERS))]
    return [(key := actor_key(address), key + b"\0"), *[(prefix, end_of(prefix)) for prefix in prefixes]]


def ranges_with(space: bytes, name: str, prefix: str) -> list[tuple[bytes, bytes]]:
    """The ranges of one space for the actors with this name whose keys begin with the prefix, in order."""
    alone, others = space + name.encode(), space + f"{name}/{prefix}".encode()
    return [*([] if prefix else [(alone, alone + b"\1")]), (others, end_of(others))]


def delete_actor(writes: Writes, address: str, data: SortedMap) -> None:
    """Adds the writes that delete an actor with its rows, timers and job keys (spec REPLICA-14)."""
    writes.keys[actor_key(address)] = None
    for space in (ROWS, JOBS, TIMERS, REPEATING):
        if data.first(prefix := prefix_of(space, address)) is not None:
            writes.delete_prefix(prefix)
    for key, _ in islice(data.with_prefix(prefix_of(TIMERS, address)), DUE_KEYS_MAX):
        writes.keys[due_key(key)] = None


def job_key(address: str, revision: bytes) -> bytes:
    return prefix_of(JOBS, address) + revision


def idempotency_key(address: str, key: str) -> bytes:
    return prefix_of(IDEMPOTENCY, address) + key.encode()


def expiry_key(time: int, key: bytes) -> bytes:
    return EXPIRY + time.to_bytes(TIME_BYTES) + key


def table_prefix(address: str, table: int) -> bytes:
    return prefix_of(ROWS, address) + table.to_bytes(2)


def address_in(key: bytes) -> str:
    """The actor of a row or a timer, or the receiver of a message."""
    return key[1 : key.index(0)].decode()


def id_of(key: bytes) -> str:
    """The stamp at the end of a key, for people."""
    return f"{int.from_bytes(key[-REVISION_BYTES:-8])}.{int.from_bytes(key[-8:])}"


def revision_of(name: str) -> bytes | None:
    """The stamp for what `id_of` returns; None for any other text."""
    try:
        index, number = map(int, name.split("."))
        return index.to_bytes(8) + number.to_bytes(8)
    except (ValueError, OverflowError):
        return None


def time_of(value: bytes) -> Millis:
    """The time at the start of a value."""
    return Millis(int.from_bytes(value[:TIME_BYTES]))


# ------------------------------------------------------------------------------------------------------ timers

type TimerKind = Literal["o", "e", "i"]

ONCE: Final = "o"
EVERY: Final = "e"
IDLE: Final = "i"

_ORDER_BYTES: Final = TIME_BYTES + REVISION_BYTES
DUE_ADDRESS_START: Final = len(DUE) + _ORDER_BYTES


class TimerRecord(NamedTuple):
    """A message that an actor gets from itself at a time."""

    address: str
    time: Millis
    revision: bytes
    """It stays the same when the time changes."""
    message: bytes
    context: bytes | None
    kind: TimerKind
    interval: int
    """In milliseconds; 0 for the kind ONCE."""
    id: bytes

    @classmethod
    def decode(cls, key: bytes, value: bytes) -> TimerRecord:
        return cls(address_in(key), due_time(key), key[-REVISION_BYTES:], *cast("list[Any]", unpack(value)))

    @classmethod
    def find(cls, handle: bytes, get: Callable[[bytes], bytes | None]) -> TimerRecord | None:
        """The timer with this `handle`, or with this `key`; None if it is over."""
        key = handle
        if handle.startswith(REPEATING):
            key = prefix_of(TIMERS, address_in(handle)) + (get(handle) or b"") + handle[-REVISION_BYTES:]
        value = get(key)
        return None if value is None else cls.decode(key, value)

    @property
    def key(self) -> bytes:
        return prefix_of(TIMERS, self.address) + self.time.to_bytes(TIME_BYTES) + self.revision

    @property
    def handle(self) -> bytes:
        """A key that stays the same until the timer is over."""
        if self.kind == ONCE:
            return self.key
        return prefix_of(REPEATING, self.address) + self.kind.encode() + self.revision

    @property
    def causation_id(self) -> bytes:
        """The id of its next message."""
        return self.id if self.kind == ONCE else derive(self.id, self.time)

    def encode(self) -> bytes:
        return pack((self.message, self.context, self.kind, self.interval, self.id))

    def write_to(self, writes: Writes) -> bytes:
        """Adds the timer's keys to `writes`, and returns its handle."""
        key = self.key
        writes.keys[key] = self.encode()
        writes.keys[due_key(key)] = b""
        if self.kind == ONCE:
            return key
        handle = self.handle
        writes.keys[handle] = self.time.to_bytes(TIME_BYTES)
        return handle

    def delete_in(self, writes: Writes) -> None:
        key = self.key
        writes.keys[key] = writes.keys[due_key(key)] = None
        if self.kind != ONCE:
            writes.keys[self.handle] = None

    def move_in(self, writes: Writes, time: int) -> None:
        self.delete_in(writes)
        self._replace(time=Millis(time)).write_to(writes)

    def after(self, now: Millis) -> TimerRecord:
        """The timer moved by whole intervals to the first time after `now`; itself if it does not repeat."""
        if self.kind == ONCE:
            return self
        return self._replace(time=Millis(now + self.interval - (now - self.time) % self.interval))

    def fire_in(self, writes: Writes, now: Millis) -> None:
        """Ends the timer, or moves it to its next time."""
        self.delete_in(writes)
        if self.kind != ONCE:
            self.after(now).write_to(writes)


def due_time(timer_key: bytes) -> Millis:
    """When the timer with this key is due."""
    return time_of(timer_key[-_ORDER_BYTES:])


def due_key(timer_key: bytes) -> bytes:
    """The key that puts a timer among those of all actors."""
    return DUE + timer_key[-_ORDER_BYTES:] + timer_key[1 : -_ORDER_BYTES - 1]


def timer_key(due: bytes) -> bytes:
    """The reverse of `due_key`."""
    return TIMERS + due[1 + _ORDER_BYTES :] + b"\0" + due[1 : 1 + _ORDER_BYTES]


def bump_revision(writes: Writes, address: str, record: bytes | None, revision: bytes) -> None:
    """Gives an actor a new stamp, because one of its timers or jobs has changed without a message."""
    if record is not None:
        writes.keys[actor_key(address)] = revision + record[REVISION_BYTES:]


# -------------------------------------------------------------------------------------------------- the outbox


class Channel(NamedTuple):
    """The messages from one sender to one receiver. They keep their order."""

    receiver: str
    sender: str

    def prefix(self, space: bytes = OUTBOX) -> bytes:
        return space + "\0".join((*self, "")).encode()

    @classmethod
    def of(cls, key: bytes) -> Channel:
        """The channel of a message or a dead letter."""
        receiver, sender, _ = key[1:].split(b"\0", 2)
        return cls(receiver.decode(), sender.decode())


class JobEnd(NamedTuple):
    """What the `Done` or `Failed` of a job needs if its actor does not take it."""

    revision: bytes
    enqueue: bytes | None
    """After a failure: the message that gives the job to its queue again. It becomes a dead letter."""
    error: str


class OutboxMessage(NamedTuple):
    """A message that a replicated actor has sent."""

    time: Millis
    message: bytes
    context: bytes | None
    """The context variables of its sender."""
    causation_id: bytes
    job: JobEnd | None = None
    """The message is then empty if the class of the actor has not taken it."""

    def encode(self) -> bytes:
        return self.time.to_bytes(TIME_BYTES) + pack(self[1:])

    @classmethod
    def decode(cls, value: bytes) -> OutboxMessage:
        message, context, causation_id, job = cast("list[Any]", unpack(value[TIME_BYTES:]))
        return cls(time_of(value), message, context, causation_id, job and JobEnd(*job))


class DeadLetterRecord(NamedTuple):
    """The message of a timer or of the outbox, after it has failed at this time."""

    time: Millis
    message: bytes
    context: bytes | None
    causation_id: bytes
    error: str

    def encode(self) -> bytes:
        return self.time.to_bytes(TIME_BYTES) + pack(self[1:])

    @classmethod
    def decode(cls, value: bytes) -> DeadLetterRecord:
        return cls(time_of(value), *cast("list[Any]", unpack(value[TIME_BYTES:])))

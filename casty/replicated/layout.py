"""What the keys and values of `$replicas` mean (spec REPLICA-6). Pure.

    a actor                                    version, attributes
    r actor 0 table key                        a row
    t actor 0 kind stamp                       a timer
    d due actor 0 kind stamp                   nothing: the timers in the order of their times
    o receiver 0 node 0 sender 0 stamp         a message in the outbox
    x receiver 0 node 0 sender 0 stamp         a dead letter
    h code                                     when a leader with this code last handed over

A stamp is the leader's term and a number. It serves as a version, too. Stamps rise and never repeat.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import count
from types import NoneType
from typing import Any, Final, NamedTuple, cast

from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.errors import SerializationError
from casty.raft.types import Millis
from casty.replicated.store import VERSION_BYTES, Write
from casty.values.packing import has_form, pack, unpack, unpack_small

ACTORS, ROWS, TIMERS, DUE, OUTBOX, DEAD, HAND_OVERS = b"a", b"r", b"t", b"d", b"o", b"x", b"h"
ONCE, EVERY, IDLE = b"o", b"e", b"i"
"""The kinds of timers."""

TIME_BYTES: Final = 8

KEPT: Final = "?"
"""Follows the name of an attribute that the class did not have when the actor was last saved."""

type Attributes = dict[str, bytes | int]
"""The encoded value of each attribute, or the number of its table."""


def looks_renamed(stored: Collection[str], attributes: Collection[str]) -> bool:
    """Whether the stored names lack one of the class, and have another one that no version has kept before."""
    has_other = any(name not in attributes and not name.endswith(KEPT) for name in stored)
    return has_other and any(name not in stored and name + KEPT not in stored for name in attributes)


def stamps(term: int) -> Iterator[bytes]:
    """All stamps of the leader of this term."""
    head = term.to_bytes(8)
    return (head + number.to_bytes(8) for number in count(1))


def id_of(key: bytes) -> str:
    """The stamp at the end of a key, for people."""
    return f"{int.from_bytes(key[-VERSION_BYTES:-8])}.{int.from_bytes(key[-8:])}"


def stamp_of(name: str) -> bytes | None:
    """The stamp for what `id_of` returns; None for any other text."""
    try:
        term, number = map(int, name.split("."))
        return term.to_bytes(8) + number.to_bytes(8)
    except (ValueError, OverflowError):
        return None


def address_of(name: str, key: str) -> str:
    """The address of the actor with this name and key."""
    return f"{name}/{key}" if key else name


def actor_key(address: str) -> bytes:
    return ACTORS + address.encode()


def attributes_of(record: bytes) -> Attributes:
    attributes: Attributes = unpack_small(record[VERSION_BYTES:])
    return attributes


def prefix_of(space: bytes, address: str) -> bytes:
    """The prefix of an actor's rows or timers, or of the messages for it."""
    return b"%b%b\0" % (space, address.encode())


def table_prefix(address: str, table: int) -> bytes:
    return prefix_of(ROWS, address) + table.to_bytes(2)


def deletion(prefix: bytes) -> Write:
    """The write that deletes all keys with this prefix."""
    return [prefix, None, end_of(prefix)]


class Letter(NamedTuple):
    """A stored message."""

    time: Millis
    """When a timer is due, when a message was sent, or when it became a dead letter."""
    message: bytes
    context: bytes | None
    """The context variables of its sender."""
    detail: Any
    """The interval of a timer in milliseconds, the delivery id of a message, or the error of a dead letter."""

    def encode(self) -> bytes:
        return self.time.to_bytes(TIME_BYTES) + pack([self.message, self.context, self.detail])

    @classmethod
    def decode(cls, value: bytes) -> Letter:
        return cls(time_of(value), *cast("list[Any]", unpack(value[TIME_BYTES:])))


def time_of(value: bytes) -> Millis:
    """The time at the start of a value."""
    return Millis(int.from_bytes(value[:TIME_BYTES]))


def due_key(timer: bytes, time: Millis) -> bytes:
    """The key that puts the timer with this key in the order of the times."""
    return DUE + time.to_bytes(TIME_BYTES) + timer[1:]


def timer_at(data: SortedMap, due: bytes) -> tuple[bytes, Letter] | None:
    """The key and the value of the timer for a `due_key`; None if it is no longer due then."""
    timer = TIMERS + due[1 + TIME_BYTES :]
    value = data.get(timer)
    return (timer, Letter.decode(value)) if value is not None and time_of(value) == time_of(due[1:]) else None


def owner_of(key: bytes) -> str:
    """The actor of a row or a timer."""
    return key[1 : key.index(0)].decode()


class Channel(NamedTuple):
    """The messages from one sender to one receiver. They keep their order."""

    receiver: str
    node: str
    """The node of an ordinary receiver; empty if the receiver is found by its name."""
    sender: str

    def prefix(self, space: bytes = OUTBOX) -> bytes:
        return space + "\0".join((*self, "")).encode()

    @classmethod
    def of(cls, key: bytes) -> Channel:
        """The channel of a message or a dead letter."""
        receiver, node, sender, _ = key[1:].split(b"\0", 3)
        return cls(receiver.decode(), node.decode(), sender.decode())


class Call(NamedTuple):
    """A message of a client for a replicated actor (spec REPLICA-1)."""

    address: str
    message: bytes
    context: bytes | None = None

    def encode(self) -> bytes:
        return pack(self)

    @classmethod
    def decode(cls, command: bytes) -> Call:
        """Raises SerializationError if the command has another form."""
        fields: Any
        try:
            fields = unpack(command)
        except Exception:
            fields = command
        if has_form(fields, _CALLS) and is_address(fields[0]):
            return cls(*fields)
        raise SerializationError(
            f"the command is {shown(fields)}; expected the name of an actor, a message and a context"
        )


def is_address(text: str) -> bool:
    """Whether a replicated actor can have this address."""
    name, slash, key = text.partition("/")
    return bool(name) and bool(key or not slash) and "\0" not in text and len(text.encode()) <= _NAME_BYTES_MAX


_NAME_BYTES_MAX: Final = 255
_CALLS: Final = [(str, bytes, NoneType), (str, bytes, bytes)]

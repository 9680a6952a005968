"""Translates old actors, timers and messages into the keys of the store (`casty.replicated.store.keys`).

The keys of `$replicas` were these. A time is followed by the message, its context and the field named last.

    a actor                                 revision and attributes, as today
    r actor 0 table key                     a table row, as today
    t actor 0 kind revision                 a timer: due time, interval
    o receiver 0 node 0 sender 0 revision   an outbox message: time, id
    x receiver 0 node 0 sender 0 revision   a dead letter: time, error
    d and h                                 an index of the timers, and the history of leadership transfers
"""

from collections.abc import Iterator, Mapping
from typing import Any

from casty.base.sorted_map import SortedMap
from casty.conversion.handles import with_new_handles
from casty.raft.types import Millis
from casty.replicated.store import keys
from casty.replicated.store.ids import derive
from casty.replicated.store.keys import Channel, DeadLetterRecord, OutboxMessage, TimerRecord
from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES, Writes
from casty.serialization.packing import is_array, is_map, is_packed_map, pack, split_map, unpack


class Actors:
    """Collects the keys of the new store. `revisions` yields revisions that the old data does not have."""

    def __init__(self, revisions: Iterator[bytes]) -> None:
        self.writes = Writes()
        self.notes: list[str] = []
        """What the operator must know about data that has no exact equivalent."""
        self._revisions = revisions

    def add_replicas(self, old: SortedMap) -> None:
        """Add the replicated actors of format 4."""
        timers = {key: _timer(key, value) for key, value in old.with_prefix(b"t")}
        handles = {key: timer.handle for key, timer in timers.items()}
        for timer in timers.values():
            timer._replace(message=with_new_handles(timer.message, handles)).write_to(self.writes)
        for key, record in old.with_prefix(b"a"):
            attributes = {
                name: value if isinstance(value, int) else with_new_handles(value, handles)
                for name, value in keys.attributes_of(record).items()
            }
            self._add_actor(key[1:].decode(), keys.version_of(record), attributes)
        for key, row in old.with_prefix(b"r"):
            parts: Any = unpack(row)
            self.writes.keys[key] = pack([with_new_handles(part, handles) for part in parts])
        for key, value in (*old.with_prefix(b"o"), *old.with_prefix(b"x")):
            self._add_letter(key, value, handles)

    def _add_letter(self, key: bytes, value: bytes, handles: dict[bytes, bytes]) -> None:
        receiver, node, sender, _ = key[1:-REVISION_BYTES].decode().split("\0")
        time, message, context, detail = _letter(value)
        message = with_new_handles(message, handles)
        if key.startswith(b"x"):
            space, letter = keys.DEAD, DeadLetterRecord(time, message, context, derive(key), detail).encode()
        elif node:
            error = f"{receiver} on node {node} is not a replicated actor, so the outbox cannot reach it"
            space, letter = keys.DEAD, DeadLetterRecord(time, message, context, detail, error).encode()
            self.notes.append(f"Messages from {sender} are dead letters now: {error}.")
        else:
            space, letter = keys.OUTBOX, OutboxMessage(time, message, context, detail).encode()
        self.writes.keys[Channel(receiver, sender).prefix(space) + key[-REVISION_BYTES:]] = letter

    def add_state(self, address: str, state: bytes) -> None:
        """Add an actor, given its encoded snapshot. By default, that was a map of its attributes."""
        attributes = {unpack(name): value for name, value in split_map(state)} if is_packed_map(state) else None
        if attributes is None or not all(isinstance(name, str) and name.isidentifier() for name in attributes):
            attributes = {"state": state}
            name = address.partition("/")[0]
            self.notes.append(f"Actors of type {name} have their old snapshot in the attribute `state`.")
        self._add_actor(address, next(self._revisions), attributes)

    def _add_actor(self, address: str, revision: bytes, attributes: Mapping[Any, bytes | int]) -> None:
        # Without this, a value whose type differs from the initial value's would look like another version's.
        names = [name for name, value in attributes.items() if isinstance(value, bytes)]
        metadata = {name.removesuffix(keys.UNKNOWN_SUFFIX): (keys.ANY_TYPE, ()) for name in names}
        record = pack({**attributes, keys.METADATA: metadata})
        self.writes.keys[keys.actor_key(_checked(address))] = revision + record

    def add_message(self, address: str, message: bytes, time: Millis) -> None:
        """Put a message into the outbox, after those that were added for the same actor."""
        key = Channel(_checked(address), "conversion").prefix() + next(self._revisions)
        self.writes.keys[key] = OutboxMessage(time, message, None, derive(key)).encode()


def states_by_key(state: bytes) -> dict[str, bytes] | None:
    """Split the state of an actor type of format 3. Return None if it is that of another state machine."""
    try:
        groups = unpack(state)
    except Exception:  # a state machine may store any bytes, and msgpack raises several unrelated types
        return None
    if not is_array(groups) or not all(map(is_map, groups)):
        return None
    pairs = [pair for group in groups for pair in group.items()]
    return dict(pairs) if all(type(key) is str and type(value) is bytes for key, value in pairs) else None


def _checked(address: str) -> str:
    if not keys.is_address(address):
        raise ValueError(
            f"no call could reach the actor {address!r:.300}, because its address is too long or has a control "
            "character; move its state to another key with the old version, and take a snapshot"
        )
    return address


def _letter(value: bytes) -> tuple[Millis, bytes, bytes | None, Any]:
    fields: Any = unpack(value[TIME_BYTES:])
    message, context, detail = fields
    return keys.time_of(value), message, context, detail


def _timer(key: bytes, value: bytes) -> TimerRecord:
    time, message, context, interval = _letter(value)
    kind: Any = chr(key[-REVISION_BYTES - 1])  # the letters are still the same
    return TimerRecord(
        keys.address_in(key), time, key[-REVISION_BYTES:], message, context, kind, interval, derive(key)
    )

"""The index behind a change feed: actors of one type, ordered by their last change (spec CHANGES-1). Pure.

An actor type is indexed if the store contains its `FeedState`. Every leader therefore maintains the index,
even if its own code does not declare the feed.

A deleted actor leaves a tombstone. The index is ordered by revision, so a pointer under the actor's
key locates the tombstone, which is removed if the actor is created again. In store format 4, a tombstone may
have no pointer, and then stays until it expires.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, NamedTuple, cast

from casty.base.sorted_map import OrderedMap, end_of
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS, CHANGES, FEED_STATES, LAST_CHANGES, TOMBSTONES
from casty.replicated.store.state_machine import REVISION_BYTES, TIME_BYTES, Writes
from casty.serialization.packing import pack, unpack

TOMBSTONE_MILLIS: Final = 7 * 86_400_000
"""How long a tombstone stays in the index."""

BUILD_KEYS: Final = 200
"""The maximum number of existing actors that one backfill step adds to a new index."""

EXISTS: Final = b"+"
DELETED: Final = b"-"
"""An index value is one of these two markers, followed by the actor's key."""


class FeedState(NamedTuple):
    """The stored state of one actor type's change index."""

    revision: bytes
    """The revision at which the feed was enabled. Cursors from any other index are invalid."""
    unindexed: bytes | None
    """The store key at which the backfill continues, or None once it is complete."""
    forgotten: bytes
    """The revision of the newest tombstone that has expired."""

    @classmethod
    def find(cls, data: OrderedMap, name: str) -> FeedState | None:
        value = data.get(feed_state_key(name))
        if value is None:
            return None
        return cls(*cast("list[Any]", unpack(value)))


def feed_state_key(name: str) -> bytes:
    return FEED_STATES + name.encode()


def last_change_key(name: str) -> bytes:
    """Return the store key that holds an index's highest revision. Feed readers watch this key."""
    return LAST_CHANGES + name.encode()


def names_in(data: OrderedMap) -> set[bytes]:
    """Return the actor types that have a change index."""
    return {key[len(FEED_STATES) :] for key, _ in data.with_prefix(FEED_STATES)}


def add_changes(
    data: OrderedMap, names: set[bytes], writes: Writes, now: int, revisions: Iterator[bytes]
) -> None:
    """Extend a transaction's writes so that each changed actor moves to the end of its index."""
    # Iterate over a copy, because the loop adds to `writes`.
    for actor, record in [item for item in writes.keys.items() if item[0].startswith(ACTORS)]:
        name, _, key = actor[len(ACTORS) :].partition(b"/")
        if name not in names:
            continue
        before = data.get(actor)
        if before is None and record is None:
            continue
        prefix = b"%b%b\0" % (CHANGES, name)
        last = LAST_CHANGES + name
        # A deleted actor has no record to take a revision from.
        revision = next(revisions) if record is None else store_keys.version_of(record)
        if before is not None:
            writes.keys[prefix + store_keys.version_of(before)] = None
        writes.keys[prefix + revision] = (DELETED if record is None else EXISTS) + key
        writes.keys[last] = max(revision, writes.keys.get(last) or b"")
        if before is None or record is None:
            _remove_tombstone(data, _pointer_key(name, key), prefix, writes)
        if record is None:
            expires = now + TOMBSTONE_MILLIS
            writes.keys[store_keys.expiry_key(expires, prefix + revision)] = b""
            writes.keys[_pointer_key(name, key)] = expires.to_bytes(TIME_BYTES) + revision


def _pointer_key(name: bytes, key: bytes) -> bytes:
    return b"%b%b\0%b" % (TOMBSTONES, name, key)


def _remove_tombstone(data: OrderedMap, pointer_key: bytes, index_prefix: bytes, writes: Writes) -> None:
    """Add the writes that remove an actor's previous tombstone, if it has one.

    No cursor expires: a reader that has not seen the tombstone will see the entry that supersedes it.
    """
    pointer = data.get(pointer_key)
    if pointer is None:
        return
    tombstone_key = index_prefix + pointer[TIME_BYTES:]
    writes.keys[tombstone_key] = None
    writes.keys[store_keys.expiry_key(store_keys.time_of(pointer), tombstone_key)] = None
    writes.keys[pointer_key] = None


def build(data: OrderedMap, name: str, revisions: Iterator[bytes]) -> Writes:
    """Return the writes that add the next group of existing actors to a new change index.

    There are no writes once the index is complete.
    """
    writes = Writes()
    alone = store_keys.actor_key(name)  # the actor whose name has no key
    prefix = store_keys.prefix_of(CHANGES, name)
    state = FeedState.find(data, name) or FeedState(next(revisions), alone + b"/", b"")
    if state.unindexed is None:
        return writes
    actors = list(islice(data.items(state.unindexed, end_of(alone + b"/")), BUILD_KEYS))
    unindexed = actors[-1][0] + b"\0" if len(actors) == BUILD_KEYS else None
    record = data.get(alone)
    if record is not None:
        actors.append((alone, record))
    for actor, record in actors:
        writes.keys[prefix + store_keys.version_of(record)] = EXISTS + actor[len(alone) + 1 :]
    writes.keys[feed_state_key(name)] = pack(state._replace(unindexed=unindexed))
    return writes


def on_tombstone_expired(data: OrderedMap, key: bytes, writes: Writes) -> None:
    """Add the cleanup writes for the expired tombstone at `key`.

    They invalidate cursors that are older than the tombstone, and remove the pointer to the tombstone.
    """
    name = store_keys.address_in(key)
    state = FeedState.find(data, name)
    tombstone = data.get(key)
    if state is None or tombstone is None:
        return
    revision = key[-REVISION_BYTES:]
    writes.keys[feed_state_key(name)] = pack(state._replace(forgotten=max(state.forgotten, revision)))
    pointer_key = _pointer_key(name.encode(), tombstone.removeprefix(DELETED))
    pointer = data.get(pointer_key)
    # A tombstone of store format 4 may have no pointer, so this one may belong to a newer tombstone.
    if pointer is not None and pointer.endswith(revision):
        writes.keys[pointer_key] = None

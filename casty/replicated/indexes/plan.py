"""Decides which writes create, extend, repair and drop indexes. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from casty.base.sorted_map import OrderedMap
from casty.replicated.execution.index_entries import DeclaredIndex, find_duplicate
from casty.replicated.store import keys as store_keys
from casty.replicated.store.index_keys import (
    COMPLETE,
    NOT_STARTED,
    ActorEntries,
    IndexKeys,
    IndexState,
    stored_indexes,
)
from casty.replicated.store.keys import ACTORS
from casty.replicated.store.state_machine import Writes
from casty.wire import store_formats

type NewRevision = Callable[[], bytes]


class BuildError(NamedTuple):
    """Explains why an actor cannot be added to an index, and how to fix that. It is returned, not raised.

    The text is shown to operators, so it never contains an indexed value.
    """

    reason: str


type EntriesOrError = ActorEntries | BuildError
"""The result of computing an actor's entries."""


class Reconciliation(NamedTuple):
    """The writes that make the stored indexes match the declared ones, and the indexes that they drop."""

    writes: Writes
    dropped: list[IndexKeys]


def reconcile(
    data: OrderedMap, declared: Iterable[DeclaredIndex], actor_types: Collection[str], new_revision: NewRevision
) -> Reconciliation:
    """Drop the stored indexes that the leader cannot maintain, and create the missing ones.

    `actor_types` are the types that the leader declares. It cannot write actors of other types, so it keeps
    their indexes.
    """
    result = Reconciliation(Writes(), [])
    if store_formats.active_in(data) < store_formats.INDEXES:
        return result
    missing = {each.keys.state: each for each in declared}
    for keys, state in stored_indexes(data):
        wanted = missing.get(keys.state)
        if wanted is not None and wanted.definition.is_unique == state.is_unique:
            del missing[keys.state]
        elif keys.actor_type in actor_types:
            keys.drop_in(result.writes)
            result.dropped.append(keys)
    for each in missing.values():
        keys = each.keys
        index = each.definition
        has_actors = next_actor(data, keys.actor_type, NOT_STARTED) is not None
        state = IndexState(index.is_unique, NOT_STARTED if has_actors else COMPLETE)
        result.writes.keys[keys.state] = state.encode(new_revision())
    return result


def next_actor(data: OrderedMap, actor_type: str, position: bytes) -> bytes | None:
    """Return the store key of the type's first actor at or after `position`, or None if there is none."""
    for start, stop in store_keys.ranges_with(ACTORS, actor_type, ""):
        key = data.first(ACTORS, max(start, position))
        if key is not None and key < stop:
            return key
    return None


def replace_entries(
    data: OrderedMap, keys: IndexKeys, state: IndexState, key: str, entries: EntriesOrError
) -> Writes | BuildError:
    """Return the writes that replace the entries of the actor `key` in one index.

    Return a `BuildError` instead if the entries could not be computed, or if the index is unique and another
    actor already has one of them.
    """
    if isinstance(entries, BuildError):
        return entries
    if state.is_unique and (owner := find_duplicate(data, keys, key, entries)) is not None:
        other = store_keys.address_of(keys.actor_type, owner)
        return BuildError(
            f"it has the same entry as {other}; change or delete one of the two, with a message or with "
            "`casty actors set` or `casty actors delete`"
        )
    writes = Writes()
    writes.keys = keys.changes(data.get, key, entries)
    return writes


def restart_build(keys: IndexKeys, state: IndexState, revision: bytes) -> Writes:
    """Return the writes that empty an index, so that it is unreadable until it has been built again."""
    writes = Writes()
    keys.drop_in(writes)
    writes.keys[keys.state] = IndexState(state.is_unique).encode(revision)
    return writes

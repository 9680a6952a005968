"""Tracks the actor types whose timers, outbox messages and jobs are paused (spec REPAIR-2). Pure.

A pause is a single store key. Paused work stays where it is, and the leader skips it.
"""

from collections.abc import Iterator
from typing import Final

from casty.base.addresses import actor_type_of
from casty.base.sorted_map import OrderedMap, end_of
from casty.raft.types import Millis
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import BUILT_IN, PAUSES, READY_QUEUE_STARTS
from casty.replicated.store.state_machine import REVISION_BYTES, Batch, Writes

ALL: Final = ""
"""Used in place of an actor type to pause all actors."""

BY_OPERATOR: Final = "operator"
BY_RESTORE: Final = "restore"

_LAST_NUMBER: Final = b"\xff" * 8
"""A revision counter that no leader can reach within one term."""


class Pauses(dict[str, str]):
    """Maps each paused actor type to the reason for its pause. Leases and job queues are never paused."""

    __slots__ = ()

    @classmethod
    def of(cls, data: OrderedMap) -> Pauses:
        if data.first(PAUSES) is None:
            return cls()
        return cls({key[len(PAUSES) :].decode(): reason.decode() for key, reason in data.with_prefix(PAUSES)})

    def is_paused(self, address: str) -> bool:
        """Return whether the actor at `address` is paused."""
        name = actor_type_of(address)
        return name in self or (ALL in self and name not in BUILT_IN)

    def free_ranges(self, space: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ranges of a key space that belong to actors that are not paused."""
        if ALL in self:
            yield from (each for name in BUILT_IN for each in store_keys.ranges_with(space, name, ""))
            return
        start = space
        for first, stop in sorted(each for name in self for each in store_keys.ranges_with(space, name, "")):
            yield start, first
            start = stop
        yield start, end_of(space)

    def first_free(self, due_keys: list[bytes]) -> int:
        """Return the index of the first timer that is not paused, or `len(due_keys)` if all are."""
        addresses = [key[store_keys.DUE_ADDRESS_START :] for key in due_keys]
        names = {address.partition(b"/")[0] for address in addresses}
        paused = {name for name in names if self.is_paused(name.decode())}
        free = (index for index, address in enumerate(addresses) if address.partition(b"/")[0] not in paused)
        return next(free, len(due_keys))


def pause_key(name: str) -> bytes:
    return PAUSES + name.encode()


def batch_of_restore(revision: bytes, time: Millis, *, resume: bool = False) -> Batch | None:
    """Return the batch that pauses or resumes all actors after a backup is restored (spec REPAIR-3).

    Args:
        revision: The revision of the restored store, or empty if the store has never changed.
        time: The time of the restored store.
        resume: Lift every pause that the backup contains, instead of pausing all actors.

    Returns:
        The batch, or None if the store is empty or its last batch is already the requested pause.
    """
    if not revision:
        return None
    pause_revision = revision[: -len(_LAST_NUMBER)] + _LAST_NUMBER
    writes = Writes()
    if resume:
        writes.delete_prefix(PAUSES)
        writes.delete_prefix(READY_QUEUE_STARTS)
        # A later restore takes a store at `pause_revision` to be paused, so use the revision after it.
        # Its counter is 0, which no leader uses.
        resume_revision = (int.from_bytes(pause_revision) + 1).to_bytes(REVISION_BYTES)
        return Batch(revision, resume_revision, time, writes)
    if revision == pause_revision:
        return None
    writes.keys[pause_key(ALL)] = BY_RESTORE.encode()
    return Batch(revision, pause_revision, time, writes)

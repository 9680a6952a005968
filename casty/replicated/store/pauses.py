"""`Pauses`: the names whose timers, stored messages and jobs an operator holds (spec REPAIR-2). Pure.

A pause is one key of the store. The held work stays where it is, and the leader skips it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from casty.base.addresses import actor_type_of
from casty.base.sorted_map import SortedMap, end_of
from casty.raft.types import Millis
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import BUILT_IN, PAUSES
from casty.replicated.store.state_machine import Batch, Writes

ALL: Final = ""
"""The name in the pause of all actors."""

BY_OPERATOR: Final = "operator"
BY_RESTORE: Final = "restore"

_LAST_NUMBER: Final = b"\xff" * 8
"""No leader counts so far in one term."""


class Pauses(dict[str, str]):
    """The cause of each pause, by its name. Leases and job queues are never paused."""

    __slots__ = ()

    @classmethod
    def of(cls, data: SortedMap) -> Pauses:
        if data.first(PAUSES) is None:
            return cls()
        return cls({key[len(PAUSES) :].decode(): cause.decode() for key, cause in data.with_prefix(PAUSES)})

    def holds(self, address: str) -> bool:
        """Whether the work of this actor is held."""
        name = actor_type_of(address)
        return name in self or (ALL in self and name not in BUILT_IN)

    def free_ranges(self, space: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The ranges of the timers or the messages that are not held."""
        if ALL in self:
            yield from (each for name in BUILT_IN for each in store_keys.ranges_with(space, name, ""))
            return
        start = space
        for first, stop in sorted(each for name in self for each in store_keys.ranges_with(space, name, "")):
            yield start, first
            start = stop
        yield start, end_of(space)

    def first_free(self, due_keys: list[bytes]) -> int:
        """The place of the first due key whose timer is not held; the length of the list if all are."""
        addresses = [key[store_keys.DUE_ADDRESS_START :] for key in due_keys]
        held = {name for name in {each.partition(b"/")[0] for each in addresses} if self.holds(name.decode())}
        free = (at for at, each in enumerate(addresses) if each.partition(b"/")[0] not in held)
        return next(free, len(due_keys))


def pause_key(name: str) -> bytes:
    return PAUSES + name.encode()


def batch_of_restore(revision: bytes, time: Millis) -> Batch | None:
    """The first batch of a restored cluster, whose store has this stamp and time (spec REPAIR-3).

    None if the store is empty, or if that batch is already its last one.
    """
    if not revision or revision.endswith(_LAST_NUMBER):
        return None
    writes = Writes()
    writes.keys[pause_key(ALL)] = BY_RESTORE.encode()
    return Batch(revision, revision[: -len(_LAST_NUMBER)] + _LAST_NUMBER, time, writes)

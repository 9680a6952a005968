"""Decides which writes may proceed when memory or disk space runs out (spec REQUEST-9, REQUEST-10)."""

from enum import Enum, auto
from typing import Final, NamedTuple

from casty.base.sorted_map import KEY_BYTES
from casty.replicated.protocol.job_messages import PREFIX as QUEUES
from casty.replicated.protocol.job_messages import has_operation
from casty.replicated.protocol.lease_messages import PREFIX as LEASES
from casty.replicated.protocol.lease_messages import is_take
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Writes

SMALL_REPLY_BYTES: Final = 1024
"""Replies up to this size do not count as growth, so that an actor can delete from a full store and reply."""


class Priority(Enum):
    """The purpose of a write, which determines how much reserved memory and disk space the write may use."""

    BACKFILL = auto()  # builds an index, which can wait
    ACTOR = auto()  # a transaction of a user's actor
    JOB_QUEUE = auto()  # may grow a little, so that a backlog can drain
    FAILURE = auto()  # a failed response or a dead letter
    CLEANUP = auto()  # frees space
    LEASE = auto()  # acquires a user's lease
    ESSENTIAL = auto()  # a session, a repair or a singleton's lease, all needed to free space
    EXEMPT = auto()  # never refused
    RENEWAL = auto()  # never refused, and does not count towards the limit of batches in flight


def priority_of(address: str, client_message: bytes | None = None) -> Priority:
    """Return the write priority for a transaction run by the actor at `address`."""
    if address.startswith(QUEUES):
        if client_message is not None and has_operation(client_message, "progress"):
            return Priority.ACTOR  # progress does not help a backlog drain
        return Priority.JOB_QUEUE
    if not address.startswith(LEASES):
        return Priority.ACTOR
    if client_message is None:
        return Priority.CLEANUP
    if not is_take(client_message):
        return Priority.EXEMPT
    if address.startswith(f"{LEASES}$"):
        return Priority.ESSENTIAL
    return Priority.LEASE


class DiskAllowance(NamedTuple):
    """How much of the reserved disk space a write may use."""

    reserve_fraction: float
    while_it_fits: bool = False
    """Whether to allow any write that fits on the disk, even if another program has used up the reserve."""


_MEMORY_SHARES: Final = {
    Priority.BACKFILL: 1.0,
    Priority.ACTOR: 1.0,
    Priority.JOB_QUEUE: 1.125,
    Priority.LEASE: 1.125,
}
_OVERWRITE_SHARE: Final = 2.0
"""Overwriting a key that is on disk adds no data but takes memory, so a paged store must limit that too."""

_NO_GROWTH_SHARE: Final = 0.5
_DISK_ALLOWANCES: Final = {
    Priority.BACKFILL: DiskAllowance(0.0),
    Priority.ACTOR: DiskAllowance(0.0),
    Priority.JOB_QUEUE: DiskAllowance(_NO_GROWTH_SHARE / 2),
    Priority.FAILURE: DiskAllowance(_NO_GROWTH_SHARE),
    Priority.CLEANUP: DiskAllowance(_NO_GROWTH_SHARE, while_it_fits=True),
    Priority.LEASE: DiskAllowance(1.0, while_it_fits=True),
    Priority.ESSENTIAL: DiskAllowance(1.0, while_it_fits=True),
}


class AdmissionPolicy:
    """Computes the memory and disk limits for one write from the leader's state, without side effects."""

    def __init__(self, pending: PendingState, writes: Writes, priority: Priority, reply_bytes: int) -> None:
        self._pending = pending
        self._writes = writes
        self._priority = priority
        self._reply_growth = reply_bytes if reply_bytes > SMALL_REPLY_BYTES else 0
        self._depends_on_growth = priority in (Priority.ACTOR, Priority.JOB_QUEUE)

    def memory_fraction(self) -> float | None:
        """Return the fraction of the memory quota at which this write is refused, or None for no limit."""
        if self._depends_on_growth and not self._frees_less_than(0, KEY_BYTES):
            if self._pending.data.is_paged and self._frees_less_than(1, KEY_BYTES):
                return _OVERWRITE_SHARE
            return None
        return _MEMORY_SHARES.get(self._priority)

    def disk_allowance(self, size: int) -> DiskAllowance | None:
        """Return how much reserved disk space a write of `size` bytes may use, or None for no limit."""
        if self._depends_on_growth:
            if not self._frees_less_than(size):
                return _DISK_ALLOWANCES[Priority.CLEANUP]
            if not self._frees_less_than(0):
                return DiskAllowance(_NO_GROWTH_SHARE)
        return _DISK_ALLOWANCES.get(self._priority)

    def _frees_less_than(self, size: int, key_bytes: int = 0) -> bool:
        return self._pending.adds_more_than(self._writes, -self._reply_growth - size, key_bytes)

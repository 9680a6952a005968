"""Decides what happens when this member's store reaches `max_store_size` (ACTOR-91, ACTOR-104).

Normally a snapshot is about to free the memory, so writes wait for it. If something prevents that snapshot,
waiting might never end. The member then keeps applying the log, and reports a limit for the leader to enforce.
"""

from typing import Final

from casty.base.sorted_map import OrderedMap
from casty.node.status import MemoryUsage
from casty.raft_host.host import RaftHost
from casty.replicated.store.state_machine import Store

WARNING_SHARE: Final = 0.8
"""Warn when the memory that no snapshot can free reaches this fraction of the limit."""

INDEX_SHARE_MAX: Final = 0.8
"""The index counts toward the limit up to this fraction, so that there is always room for changes."""

APPLY_SHARE: Final = 1.125
"""The applier waits later than the leader's pipeline does, so that followers rarely hold back queries."""

CALLBACK_SECONDS: Final = 1.0
"""Writes stop waiting for a snapshot once the user's callbacks have held it up for this long (ACTOR-74)."""


def changes_limit(data: OrderedMap, max_store_size: int) -> int:
    """Return the bytes of `max_store_size` that the index of `data` leaves for keys and values."""
    return max_store_size - min(data.index_bytes, int(INDEX_SHARE_MAX * max_store_size))


class StoreMemory:
    """Compares the memory use of this member's store with its limit."""

    def __init__(self, host: RaftHost, store: Store) -> None:
        self.limit = host.node.options.max_store_size
        self.delays_writes = False
        """Whether this member leads, and has paused writes until its snapshot advances."""
        self._host = host
        self._store = store
        self._ample_bytes = self.limit - int(INDEX_SHARE_MAX * self.limit)
        """A map below this size fits whatever the size of its index, which keeps the common check cheap."""
        host.applier.limit_memory(lambda: self.needs_flush(store.data, APPLY_SHARE))
        host.health.report_store_limit(self.data_limit)

    def obstacle(self) -> str | None:
        """Return the reason why no snapshot can be expected to free memory, or None if one can."""
        applier = self._host.applier
        refusal = self._host.paging_refusal()
        if refusal is not None:
            return refusal
        if applier.snapshotter.failure:
            return f"its last snapshot failed with {applier.snapshotter.failure}"
        if applier.callbacks.has_snapshots and applier.snapshotter.waiting_seconds >= CALLBACK_SECONDS:
            return "its snapshot is waiting for the apply callback or a snapshot callback"
        return None

    def needs_flush(self, data: OrderedMap, fraction: float = 1.0) -> bool:
        """Return whether `data` has reached `fraction` of the limit, and a snapshot can free its memory."""
        return self.has_reached(data, fraction) and self.obstacle() is None

    def has_reached(self, data: OrderedMap, fraction: float = 1.0) -> bool:
        """Return whether the keys and values in memory take `fraction` of the room that they have."""
        if data.size < fraction * self._ample_bytes:
            return False
        return data.size >= fraction * changes_limit(data, self.limit)

    def used_share(self, data: OrderedMap) -> float:
        """Return the size of the keys and values in memory, as a fraction of the limit on that size."""
        return data.size / changes_limit(data, self.limit)

    def data_limit(self) -> int | None:
        """Return the total size of the store at which this member runs out of memory, or None if it pages.

        A failed or late snapshot counts only once memory is low, because the leader would go on enforcing
        the limit if this member went offline (spec REQUEST-10).
        """
        data = self._store.data
        is_low = self.has_reached(data, WARNING_SHARE)
        reason = self.obstacle() if is_low else self._host.paging_refusal()
        if reason is None:
            return None
        return self.capacity(data)

    def capacity(self, data: OrderedMap) -> int:
        """Return the total size that `data` can reach without another snapshot."""
        return data.stored_bytes + changes_limit(data, self.limit)

    def status(self) -> MemoryUsage:
        """Return the store's memory usage, for the node's status."""
        data = self._store.data
        obstacle = self.obstacle()
        size = data.size + data.index_bytes
        pinned = data.index_bytes if obstacle is None else size
        return {
            "size": size,
            "limit": self.limit,
            "pinned": pinned,
            "data": data.total_bytes,
            "is_paged": data.is_paged,
            "obstacle": obstacle or "",
            "is_low": pinned >= WARNING_SHARE * self.limit,
            "is_full": obstacle is not None and self.has_reached(data),
            "is_waiting": self.delays_writes or self.needs_flush(data),
        }

"""Check a member's store, which may be paged, against a map that stays in memory (ACTOR-104)."""

from typing import TYPE_CHECKING

from casty.base.sorted_map import SortedMap
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Store, Writes

if TYPE_CHECKING:
    from tests.simulation.apps.node import Node

ALL_KEYS = (b"", b"\xff")

type Pairs = list[tuple[bytes, bytes]]


class StoreModel:
    """Applies the same batches as a store, and compares the two whenever the store switches to another map."""

    def __init__(self, node: Node, store: Store) -> None:
        self._node = node
        self._world = node.world
        self._store = store
        self._expected = SortedMap()
        self._checked_map: object = store.data
        self._checked_pending_map: object = None
        self._proposed: dict[bytes, Pairs] = {}
        """What the pending state contained when this member proposed each revision."""
        store.subscribe(self._follow)

    @property
    def _is_readable(self) -> bool:
        """Whether the model may read the store. The node itself must be the one that discovers damage."""
        return self._node.host is not self._world.damaged

    def record_proposal(self, revision: bytes, pending: PendingState) -> None:
        if pending.data is not self._checked_pending_map and self._is_readable:
            self._checked_pending_map = pending.data
            self._proposed[revision] = list(pending.data.items(*ALL_KEYS))

    def _follow(self, writes: Writes | None) -> None:
        store = self._store
        if writes is None:
            self._expected = self._world.stores[store.revision].copy()
        else:
            writes.apply_to(self._expected)
            self._world.stores[store.revision] = self._expected.copy()
        if store.revision in self._proposed:
            self._compare("pending state", self._proposed.pop(store.revision))
        if store.data is not self._checked_map and self._is_readable:
            self._checked_map = store.data
            self._world.counts[f"maps compared: {type(store.data).__name__}"] += 1
            pairs = list(store.data.items(*ALL_KEYS))
            self._compare("store", pairs)
            count = store.data.count_range(*ALL_KEYS)
            if count != len(pairs):
                self._world.violate("a store counts its keys", f"{self._node.name}: {count} of {len(pairs)}")

    def _compare(self, what: str, found: Pairs) -> None:
        expected = list(self._expected.items(*ALL_KEYS))
        if found != expected:
            keys = sorted({key for key, _ in set(found) ^ set(expected)})
            evidence = f"the {what} of {self._node.name} differs in {len(keys)} keys, such as {keys[:3]}"
            self._world.violate("paging changes no content", evidence)

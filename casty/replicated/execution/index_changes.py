"""`IndexChanges`: the index entries that a transaction has written so far. Pure."""

from collections.abc import Mapping
from typing import Final

from casty.base.sorted_map import OrderedMap, SortedMap, end_of

_DELETED: Final = b""
"""Marks a deleted key. No stored index value is empty."""

REPLAYED_MAX: Final = 16
"""The number of writes that a transaction may replay onto temporary drafts of just the ranges that it reads.

After that, it keeps a draft of the whole index, which costs more to create but needs no replay.
"""


class IndexChanges:
    """Overlays a transaction's index writes on the store, so that the transaction can read them back.

    Other writes need no such overlay, because only the actor that made them can read them.
    """

    __slots__ = ("_changes", "_data", "_drafts", "_replayed", "_undo")

    def __init__(self, data: OrderedMap) -> None:
        self._data = data
        self._changes = SortedMap()
        self._undo: list[tuple[int, dict[bytes, bytes | None]]] = []
        """For each call of `add`, the number of its step and what `_changes` held for its keys before."""
        self._replayed = 0
        self._drafts: dict[bytes, OrderedMap] = {}
        """Up-to-date drafts of whole indexes, by the prefix of their entries."""

    def add(self, step: int, changes: Mapping[bytes, bytes | None]) -> None:
        """Record the index writes of one step, so that `roll_back` can undo them.

        A step is one actor's handling of a message within the transaction. Steps are numbered from zero. A
        value of None in `changes` deletes the key.
        """
        self._undo.append((step, {key: self._changes.get(key) for key in changes}))
        self._update({key: value or _DELETED for key, value in changes.items()})

    def roll_back(self, savepoint: int) -> None:
        """Undo the index writes that `add` recorded with a step number of `savepoint` or higher."""
        while self._undo and self._undo[-1][0] >= savepoint:
            _, previous = self._undo.pop()
            self._update(previous)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of an index's store key, including this transaction's writes, or None if absent."""
        changed = self._changes.get(key) if self._undo else None
        if changed is None:
            return self._data.get(key)
        return changed or None

    def read(self, index_prefix: bytes, start: bytes, stop: bytes) -> OrderedMap:
        """Return a view of the store that includes this transaction's index writes from `start` to `stop`.

        The range must not be empty, and must lie in the index whose entries start with `index_prefix`. The view
        is valid only within the range, and until the next write or rollback.
        """
        if not self._undo:
            return self._data
        if index_prefix in self._drafts:
            return self._drafts[index_prefix]
        changed = self._changes.count_range(start, stop)
        if not changed:
            return self._data
        self._replayed += changed
        if self._replayed <= REPLAYED_MAX:
            return self._draft(start, stop)
        self._drafts[index_prefix] = self._draft(index_prefix, end_of(index_prefix))
        return self._drafts[index_prefix]

    def _draft(self, start: bytes, stop: bytes) -> OrderedMap:
        changes = {key: value or None for key, value in self._changes.items(start, stop)}
        draft = self._data.draft([(start, stop)])
        draft.update(changes)
        return draft

    def _update(self, changes: Mapping[bytes, bytes | None]) -> None:
        self._changes.update(changes)
        for prefix, draft in self._drafts.items():
            draft.update({key: self.get(key) for key in changes if key.startswith(prefix)})

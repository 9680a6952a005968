"""`IndexChanges`: the index entries that a transaction has written so far. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from casty.base.sorted_map import OrderedMap, SortedMap

_DELETED: Final = b""
"""Marks a deleted key. No stored index value is empty."""


class IndexChanges:
    """Overlays a transaction's index writes on the store, so that the transaction can read them back.

    Other writes need no such overlay, because only the actor that made them can read them.
    """

    __slots__ = ("_changes", "_data", "_undo")

    def __init__(self, data: OrderedMap) -> None:
        self._data = data
        self._changes = SortedMap()
        self._undo: list[tuple[int, dict[bytes, bytes | None]]] = []
        """For each call of `add`, the number of its step and what `_changes` held for its keys before."""

    def add(self, step: int, changes: Mapping[bytes, bytes | None]) -> None:
        """Record the index writes of one step, so that `roll_back` can undo them.

        A step is one actor's handling of a message within the transaction. Steps are numbered from zero. A
        value of None in `changes` deletes the key.
        """
        self._undo.append((step, {key: self._changes.get(key) for key in changes}))
        self._changes.update({key: value or _DELETED for key, value in changes.items()})

    def roll_back(self, savepoint: int) -> None:
        """Undo the index writes that `add` recorded with a step number of `savepoint` or higher."""
        while self._undo and self._undo[-1][0] >= savepoint:
            _, previous = self._undo.pop()
            self._changes.update(previous)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of an index's store key, including this transaction's writes, or None if absent."""
        changed = self._changes.get(key) if self._undo else None
        if changed is None:
            return self._data.get(key)
        return changed or None

    def read(self, start: bytes, stop: bytes) -> OrderedMap:
        """Return a view of the store that includes this transaction's index writes from `start` to `stop`.

        The range must not be empty. Outside it, the view may lack the transaction's writes.
        """
        if not self._undo:
            return self._data
        changes = {key: value or None for key, value in self._changes.items(start, stop)}
        if not changes:
            return self._data
        draft = self._data.draft([(start, stop)])
        draft.update(changes)
        return draft

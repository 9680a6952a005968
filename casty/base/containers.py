"""Containers: `OrderedSet` with a fixed order, `PendingSet` for timers and asks, `TreeNode` for parents."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

SWEEP_SIZE_MIN = 32
"""A `PendingSet` with fewer items is not swept: that would cost more than it frees."""


class OrderedSet[T](dict[T, None]):
    """A set that is iterated in the order of insertion, so that a run can be repeated exactly.

    The order of a `set` depends on memory addresses and on the hash seed of the process.
    """

    __slots__ = ()

    def add(self, item: T) -> None:
        self[item] = None

    def discard(self, item: T) -> None:
        self.pop(item, None)


class PendingSet[T]:
    """Holds items that end by themselves, such as timers, and drops those that have ended.

    It holds at most about twice as many items as are pending. `add` is O(1) on average.
    """

    __slots__ = ("_has_ended", "_items", "_sweep_size")

    def __init__(self, has_ended: Callable[[T], bool]) -> None:
        self._has_ended = has_ended
        self._items: list[T] = []
        self._sweep_size = SWEEP_SIZE_MIN

    def add(self, item: T) -> None:
        self._items.append(item)
        if len(self._items) >= self._sweep_size:
            self._items = [item for item in self._items if not self._has_ended(item)]
            self._sweep_size = max(SWEEP_SIZE_MIN, 2 * len(self._items))

    def empty(self) -> list[T]:
        """Removes all items and returns those that are still pending."""
        items, self._items = self._items, []
        return [item for item in items if not self._has_ended(item)]

    def __len__(self) -> int:
        return len(self._items)


class TreeNode[C: TreeNode[Any]]:
    """A node of a tree of Cs, with a parent (None for a root) and children in the order they were added."""

    __slots__ = ("_children", "parent")

    def __init__(self, parent: C | None) -> None:
        self.parent = parent
        # Created for the first child, because most actors never have one.
        self._children: OrderedSet[C] | None = None

    def add_child(self, child: C) -> None:
        if self._children is None:
            self._children = OrderedSet()
        self._children.add(child)

    def remove_child(self, child: C) -> None:
        assert self._children is not None, "only a child can be removed"
        del self._children[child]

    @property
    def children(self) -> tuple[C, ...]:
        """The oldest first."""
        return tuple(self._children or ())

    def subtree(self: C) -> list[C]:
        """This node and all its descendants, parents before their children."""
        members = [self]
        for member in members:
            members.extend(member.children)
        return members

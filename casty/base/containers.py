"""Small container types: `OrderedSet`, `PendingSet` and `TreeNode`."""

from collections.abc import Callable
from typing import Any

SWEEP_SIZE_MIN = 32
"""Minimum size at which a `PendingSet` removes its finished items."""


class OrderedSet[T](dict[T, None]):
    """A set that iterates in insertion order, which keeps simulations deterministic.

    The order of a built-in `set` depends on memory addresses and on the hash seed.
    """

    __slots__ = ()

    def add(self, item: T) -> None:
        self[item] = None

    def discard(self, item: T) -> None:
        self.pop(item, None)


class PendingSet[T]:
    """A collection of items that finish on their own, such as timers. Finished items are removed lazily.

    It holds at most about twice the number of pending items, and `add` takes amortized constant time.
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
        """Remove all items, and return the ones that are still pending."""
        items = self._items
        self._items = []
        return [item for item in items if not self._has_ended(item)]

    def __len__(self) -> int:
        return len(self._items)


class TreeNode[C: TreeNode[Any]]:
    """A tree node with an optional parent and ordered children."""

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
        """The direct children, oldest first."""
        return tuple(self._children or ())

    def subtree(self: C) -> list[C]:
        """Return this node and all its descendants in breadth-first order."""
        members = [self]
        for member in members:
            members.extend(member.children)
        return members

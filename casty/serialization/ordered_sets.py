"""Sets that iterate in a given order, so that every member loops over a command alike (COMMIT-6).

The order of an ordinary set of strings depends on the hash seed of the process. In every other way these
classes behave like `set` and `frozenset`, and they are encoded and pickled as those. Copies keep the order, but
the results of operators such as `|` are ordinary sets.

CPython reads a set's hash table directly only to build another set, to pop and to print. Everything else, such
as `list`, `str.join` and unpacking, calls `__iter__` on a subclass.
"""

from collections.abc import Iterable, Iterator, Set
from copy import deepcopy
from itertools import chain, filterfalse
from typing import Any, Final, Self, override


class OrderedFrozenSet(frozenset[Any]):
    """A frozenset that iterates in the order in which its elements were given."""

    __slots__ = ("_order",)
    _order: tuple[Any, ...]

    def __new__(cls, elements: Iterable[Any] = (), /) -> Self:
        order = dict.fromkeys(elements)
        self = super().__new__(cls, order)
        self._order = tuple(order)
        return self

    @override
    def __iter__(self) -> Iterator[Any]:
        return iter(self._order)

    @override
    def copy(self) -> Self:
        return self

    __copy__ = copy

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return type(self)(deepcopy(element, memo) for element in self)

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return frozenset, ([*self],)  # a snapshot must not depend on this module

    @override
    def __repr__(self) -> str:
        return f"frozenset({_in_braces(self)})" if self else "frozenset()"


class OrderedSet(set[Any]):
    """A set that iterates in the order in which its elements were given. Later ones follow in any order.

    Whatever removes an element must remove it from the order too, or it would stand for an equal successor.
    """

    __slots__ = ("_last_to_first",)

    def __init__(self, elements: Iterable[Any] = (), /) -> None:
        # Only the last key of a dict can be removed in constant time, which `pop` needs.
        self._last_to_first = dict.fromkeys(reversed(dict.fromkeys(elements)))
        super().__init__(self._last_to_first)

    @override
    def __iter__(self) -> Iterator[Any]:
        added = filterfalse(self._last_to_first.__contains__, super().__iter__())
        return chain(reversed(self._last_to_first), added)

    @override
    def pop(self) -> Any:
        if not self._last_to_first:
            return super().pop()
        element, _ = self._last_to_first.popitem()
        super().remove(element)
        return element

    @override
    def remove(self, element: Any, /) -> None:
        super().remove(element)
        self.discard(element)

    @override
    def discard(self, element: Any, /) -> None:
        super().discard(element)
        key: Any = element
        self._last_to_first.pop(frozenset(key) if isinstance(element, set) else key, None)

    @override
    def clear(self) -> None:
        super().clear()
        self._last_to_first.clear()

    @override
    def difference_update(self, *others: Iterable[Any]) -> None:
        for element in [*chain(*others)]:
            self.discard(element)

    @override
    def symmetric_difference_update(self, other: Iterable[Any], /) -> None:
        elements = set(other)
        super().symmetric_difference_update(elements)
        for element in elements:
            self._last_to_first.pop(element, None)

    @override
    def intersection_update(self, *others: Iterable[Any]) -> None:
        super().intersection_update(*others)
        kept = {element: element for element in super().__iter__()}  # these may come from `others`
        self._last_to_first = {kept[element]: None for element in self._last_to_first if element in kept}

    @override
    def __isub__(self, other: Set[Any], /) -> Self:
        self.difference_update(other)
        return self

    @override
    def __ixor__(self, other: Set[Any], /) -> Self:
        self.symmetric_difference_update(other)
        return self

    @override
    def __iand__(self, other: Set[Any], /) -> Self:
        self.intersection_update(other)
        return self

    @override
    def copy(self) -> Self:
        return type(self)(self)

    __copy__ = copy

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return type(self)(deepcopy(element, memo) for element in self)

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return set, ([*self],)  # a snapshot must not depend on this module

    @override
    def __repr__(self) -> str:
        return _in_braces(self) if self else "set()"


def _in_braces(elements: Iterable[object]) -> str:
    return "{" + ", ".join(map(repr, elements)) + "}"


SETS: Final[frozenset[type]] = frozenset({set, OrderedSet})
FROZENSETS: Final[frozenset[type]] = frozenset({frozenset, OrderedFrozenSet})
"""The classes that are encoded as a frozenset. Code that compares exact types must accept all of them."""

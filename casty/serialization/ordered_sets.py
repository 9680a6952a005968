"""Sets that iterate in a given order, so that every member loops over a command alike (COMMIT-6).

The order of an ordinary set of strings depends on the hash seed of the process. In every other way these
classes behave like `set` and `frozenset`, and they are encoded and pickled as those. Copies keep the order, but
the results of operators such as `|` are ordinary sets.

CPython reads a set's hash table directly only to build another set, to pop and to print. Everything else, such
as `list`, `str.join` and unpacking, calls `__iter__` on a subclass.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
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

    The set itself decides what it contains, so the methods that change it need not know about the order.
    """

    __slots__ = ("_last_to_first",)

    def __init__(self, elements: Iterable[Any] = (), /) -> None:
        # Only the last key of a dict can be removed in constant time, which `pop` needs.
        self._last_to_first = dict.fromkeys(reversed([*elements]))
        super().__init__(self._last_to_first)

    @override
    def __iter__(self) -> Iterator[Any]:
        remaining = filter(self.__contains__, reversed(self._last_to_first))
        added = filterfalse(self._last_to_first.__contains__, super().__iter__())
        return chain(remaining, added)

    @override
    def pop(self) -> Any:
        while self._last_to_first:
            element, _ = self._last_to_first.popitem()
            if element in self:
                self.remove(element)
                return element
        return super().pop()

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

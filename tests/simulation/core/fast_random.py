"""A `Random` that needs fewer calls for each number, because a run draws thousands."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, override

if TYPE_CHECKING:
    from _typeshed import SupportsLenAndGetItem


class FastRandom(Random):
    """Returns the same numbers as `Random` for the same seed."""

    @override
    def randint(self, a: int, b: int) -> int:
        """A whole number from `a` to `b`, both included."""
        size = b - a + 1
        if size < 1:
            raise ValueError(f"no number from {a} to {b}")
        bits = size.bit_length()
        draw = self.getrandbits
        number = draw(bits)
        while number >= size:
            number = draw(bits)
        return a + number

    @override
    def choice[T](self, seq: SupportsLenAndGetItem[T]) -> T:
        """One item of the sequence."""
        return seq[self.randint(0, len(seq) - 1)]

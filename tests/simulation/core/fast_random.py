"""A `Random` subclass with less call overhead, because each run draws thousands of numbers."""

from random import Random
from typing import TYPE_CHECKING, override

if TYPE_CHECKING:
    from _typeshed import SupportsLenAndGetItem


class FastRandom(Random):
    """A faster `Random` that returns the same numbers for the same seed."""

    @override
    def randint(self, a: int, b: int) -> int:
        """Return a random integer from `a` to `b` inclusive."""
        size = b - a + 1
        if size < 1:
            raise ValueError(f"empty range for randint({a}, {b})")
        bits = size.bit_length()
        draw = self.getrandbits
        number = draw(bits)
        while number >= size:
            number = draw(bits)
        return a + number

    @override
    def choice[T](self, seq: SupportsLenAndGetItem[T]) -> T:
        """Return a random item of the sequence."""
        return seq[self.randint(0, len(seq) - 1)]

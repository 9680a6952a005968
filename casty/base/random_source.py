"""The type of the seeded generator that pure modules receive, since they may not import `random`. Pure."""

from typing import Protocol


class RandomSource(Protocol):
    """A source of random numbers, such as a `random.Random`."""

    def randbytes(self, n: int) -> bytes: ...
    def randint(self, a: int, b: int) -> int: ...
    def uniform(self, a: float, b: float) -> float: ...

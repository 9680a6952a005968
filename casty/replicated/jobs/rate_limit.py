"""The token bucket that enforces a job class's `rate_limit` (ACTOR-101). Pure."""

import math
from typing import Final, NamedTuple

WAIT_MILLIS_MIN: Final = 50
"""The shortest time for which an empty bucket stays closed, so that jobs at high rates start in batches."""

BURSTS_PER_SECOND: Final = 10
"""The bucket holds `rate / BURSTS_PER_SECOND` tokens, which is how far one second can exceed the rate.

The bucket must take longer than `WAIT_MILLIS_MIN` to fill, or it would overflow before workers can react.
"""

_ROUNDING: Final = 1e-9


class TokenBucket(NamedTuple):
    """Holds one token for each attempt that may start. Times are Unix time in milliseconds."""

    rate: float
    """Tokens added per second."""
    tokens: float
    updated: int
    opens: int = 0
    """When the bucket opens after the last time that it ran empty."""
    timer: bytes = b""
    """The timer that wakes the workers at `opens`, or empty once it has fired."""

    @classmethod
    def full(cls, rate: float, now: int) -> TokenBucket:
        return cls(rate, _capacity(rate), now)

    @property
    def available(self) -> int:
        return int(self.tokens + _ROUNDING)

    def is_closed(self, now: int) -> bool:
        return bool(self.timer) and now < self.opens

    def blocks(self, rate: float | None, now: int) -> bool:
        """Return whether a worker with the given limit must wait. A deploy that raises the limit need not."""
        return self.is_closed(now) and rate is not None and rate <= self.rate

    def refilled(self, rate: float, now: int) -> TokenBucket:
        tokens = self.tokens + rate * (now - self.updated) / 1000
        return TokenBucket(rate, min(tokens, _capacity(rate)), now, min(self.opens, now))

    def spend(self, count: int) -> TokenBucket:
        return self._replace(tokens=self.tokens - count)

    def wait_millis(self) -> int:
        """Return how long an empty bucket stays closed."""
        return max(WAIT_MILLIS_MIN, math.ceil(1000 * (1 - self.tokens) / self.rate))


def _capacity(rate: float) -> float:
    return max(1.0, rate / BURSTS_PER_SECOND)

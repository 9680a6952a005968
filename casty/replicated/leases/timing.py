"""`LeaseDeadlines`: until when the holder of a lease may act, and from when on the leader may free it.
Pure.

What must never happen: two nodes hold one lease at the same moment. No clock is shared, and the time of the log
comes from clocks that may jump. So each node only measures durations, with its own clock:

    the holder       asks ─ is renewed ───── asks again ─────────────── stops ─────────── has ended
                     0                       1/4 of the duration        3/4               4/4
    the leader             applies the renewal ───────────────────────────────────────────────── frees it
                           0                                                                     5/4

1. The holder counts from the moment before it asked for its last renewal that succeeded.
2. The leader counts from the moment at which it applied that renewal, or later. That is after 1.
3. It waits for a quarter of the duration longer. So the holder has ended even if one clock runs up to 25 %
   faster than the other. Linux lets a clock run 10 % too fast or too slow while it is being corrected.
4. It names the renewal that it has seen, and frees the lease only if there was no later one
   (`casty.replicated.leases.actor`). If a later one follows after all, the holder is refused.

The clock also counts while a computer is suspended (`Platform.uptime`). Otherwise a laptop that wakes up after
an hour would believe that it still holds its leases.

What no clock can prevent: a process is stopped just after it has looked at its clock, and goes on much later.
Then it acts once more before it notices. For this, each holder has a token that is higher than those before.
"""

from __future__ import annotations

import math

RENEW, STOP, FREE = 0.25, 0.75, 1.25
"""When the holder asks for the next renewal, when it begins to stop, and when the leader frees the lease.
In parts of the duration."""


class LeaseDeadlines:
    """The time of one holder. All times are in seconds on its own clock."""

    __slots__ = ("_since", "duration")

    def __init__(self, duration: float, asked_at: float) -> None:
        self.duration = duration
        self._since = asked_at

    def renewed(self, asked_at: float) -> None:
        """The renewal has succeeded that the holder asked for at this time, or later."""
        self._since = asked_at

    def end(self) -> None:
        """The holder has given the lease back."""
        self._since = -math.inf

    @property
    def renews_at(self) -> float:
        """When to ask for the next renewal."""
        return self._since + RENEW * self.duration

    @property
    def stops_at(self) -> float:
        """When the holder begins to stop, if there was no other renewal."""
        return self._since + STOP * self.duration

    @property
    def ends_at(self) -> float:
        """From then on the holder must not act any more."""
        return self._since + self.duration


def free_at(duration: float, applied_at: float) -> float:
    """When the leader may free the lease, if it has applied the last renewal at `applied_at` by its own
    clock."""
    return applied_at + FREE * duration

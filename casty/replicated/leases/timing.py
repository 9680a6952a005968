"""Computes how long a lease holder may act, and when the leader may expire the lease. Pure.

Two nodes must never hold a lease at the same time. They share no clock, and the log's timestamps come from
wall clocks that can jump, so each node measures only durations, on its own monotonic clock:

    the holder       asks ─ is renewed ───── asks again ─────────────── cancels ───────── has stopped
                     0                       1/4 of the duration        3/4               4/4
    the leader             applies the renewal ───────────────────────────────────────────────── expires it
                           0                                                                     5/4

1. The holder counts from just before it requested its last successful renewal.
2. The leader counts from when it applied that renewal, which is necessarily later.
3. The leader waits an extra quarter of the duration, so the holder has stopped even if one clock runs 25%
   faster than the other. Linux slews a clock by up to 10% in either direction.
4. The expiry message names the last renewal that the leader saw, and is ignored if there has been another
   (`leases.actor`). A renewal that arrives after the expiry is refused.

The clock keeps counting while the machine is suspended (`Platform.uptime`). Otherwise a laptop that woke up
after an hour would believe that it still held its leases.

No clock helps a process that stalls right after checking the time: when it resumes, it acts once more before
noticing. Fencing tokens, which increase with every holder, protect against that case.
"""

import math

# Fractions of the lease duration.
RENEW = 0.25  # the holder requests the next renewal
STOP = 0.75  # the holder cancels its work
FREE = 1.25  # the leader expires the lease


class LeaseDeadlines:
    """The deadlines of a lease holder, in seconds on its own clock."""

    __slots__ = ("_since", "duration")

    def __init__(self, duration: float, asked_at: float) -> None:
        self.duration = duration
        self._since = asked_at

    def renewed(self, asked_at: float) -> None:
        """Extend the deadlines after a successful renewal that was requested no earlier than `asked_at`."""
        self._since = asked_at

    def end(self) -> None:
        """Move all deadlines into the past, because the lease was released or lost."""
        self._since = -math.inf

    @property
    def renews_at(self) -> float:
        """When to ask for the next renewal."""
        return self._since + RENEW * self.duration

    @property
    def stops_at(self) -> float:
        """When the holder must start cancelling its work, unless the lease is renewed first."""
        return self._since + STOP * self.duration

    @property
    def ends_at(self) -> float:
        """When the lease expires, and the holder must have stopped acting on it."""
        return self._since + self.duration


def free_at(duration: float, applied_at: float) -> float:
    """Return when the leader may expire a lease whose last renewal it applied at `applied_at`."""
    return applied_at + FREE * duration

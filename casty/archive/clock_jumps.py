"""Finds the times to which a restore would be wrong, because the cluster's clock was ahead (ACTOR-128).

The store's time never goes backward. After the members' clocks have jumped ahead and been corrected, changes
are dated too late until real time has caught up, so a restore to a real time would silently leave them out.

In the log, a jump looks exactly like an idle period. A leader that is ahead therefore adds an empty object
`clock-REAL-CLUSTER` to its chain, whose name holds both times. It expires with the chain, and Casty 0.5
ignores it. All times are Unix milliseconds.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

from casty.archive.bucket import Bucket
from casty.archive.calls import BucketCalls
from casty.replicated.store.clock import AHEAD_RATE, LogClock

# A smaller lead makes a restore end slightly early, which is not worth refusing it for.
TOLERANCE_MS: Final = 60_000

_NAME: Final = re.compile(r"clock-([0-9]{1,20})-([0-9]{1,20})")


class ClockReading(NamedTuple):
    """The time of the voters' clocks and that of the cluster, read at the same moment."""

    real_time: int
    cluster_time: int

    @property
    def lead(self) -> int:
        """How many milliseconds the cluster's clock was ahead."""
        return self.cluster_time - self.real_time

    def lead_at(self, real_time: int) -> float:
        """Return the most that can be left of the lead at a real time, unless the clocks jump again."""
        elapsed = max(0, real_time - self.real_time)
        return max(0.0, self.lead - (1 - AHEAD_RATE) * elapsed)

    def casts_doubt_on(self, until: int, next_change: int) -> bool:
        """Return whether a change that is dated `next_change` may really have been made by the time `until`.

        A change that is dated before this reading agrees with the clocks of its time.
        """
        return next_change > self.real_time and self.lead_at(until) > 0


def readings_among(names: Iterable[str]) -> list[ClockReading]:
    """Return the readings in the listing of a chain's folder."""
    matches = (_NAME.fullmatch(name) for name in names)
    return [ClockReading(int(match[1]), int(match[2])) for match in matches if match]


class ClockJumpRecorder:
    """Adds a reading to a leader's chain whenever the cluster's clock is further ahead than the chain shows."""

    def __init__(self, clock: LogClock, bucket: Bucket, calls: BucketCalls) -> None:
        self._clock = clock
        self._bucket = bucket
        self._calls = calls
        self._chain = ""
        self._recorded: ClockReading | None = None
        """The last reading that this process has added to `_chain`."""

    async def record(self, chain: str) -> None:
        """Read the clocks, and store the reading in a chain if it is needed. Pass on the bucket's OSError."""
        now = self._clock.now()
        reading = ClockReading(now - round(1000 * self._clock.ahead_seconds), now)
        known_lead = 0.0
        if self._recorded is not None and chain == self._chain:
            known_lead = self._recorded.lead_at(reading.real_time)
        if reading.lead <= known_lead + TOLERANCE_MS:
            return
        name = f"{chain}/clock-{reading.real_time}-{reading.cluster_time}"
        with contextlib.suppress(FileExistsError):  # a request whose response was lost has been retried
            await self._calls.run(partial(self._bucket.create, name, b""))
        self._chain = chain
        self._recorded = reading

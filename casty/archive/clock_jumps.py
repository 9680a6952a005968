"""Records forward jumps of the cluster's clock, which make a point-in-time restore unreliable (ACTOR-128).

The cluster's time never goes backward. If the members' clocks jump ahead and are then corrected, changes get
timestamps in the future until real time has caught up. A restore to a time in that period would silently leave
them out.

In the log, a jump looks exactly like an idle period. A leader that notices one therefore stores an empty object
named `clock-REAL-CLUSTER` beside the current backup, where REAL is the real time and CLUSTER is the cluster's,
in Unix milliseconds. The object expires with that backup.
"""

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
    """The real time, according to the voters' clocks, and the cluster's time at the same moment.

    The cluster's time never goes backward, so it stays ahead after a clock jump has been corrected.
    """

    real_time: int
    cluster_time: int

    @property
    def lead(self) -> int:
        """How many milliseconds the cluster's clock was ahead of real time."""
        return self.cluster_time - self.real_time

    def lead_at(self, real_time: int) -> float:
        """Return the most that the cluster's clock can still be ahead at `real_time`, in milliseconds.

        The difference in this reading shrinks as real time catches up. This assumes that no further jump
        occurs.
        """
        elapsed = max(0, real_time - self.real_time)
        return max(0.0, self.lead - (1 - AHEAD_RATE) * elapsed)

    def casts_doubt_on(self, until: int, next_change: int) -> bool:
        """Return whether this clock jump could make a restore to the time `until` omit an earlier change.

        `next_change` is the timestamp of the first change that the restore leaves out. A timestamp from before
        this reading is trusted, because it agreed with the members' clocks when the change was made.
        """
        return next_change > self.real_time and self.lead_at(until) > 0


def readings_among(names: Iterable[str]) -> list[ClockReading]:
    """Parse the file names of the form `clock-REAL-CLUSTER`, which record clock jumps, and ignore the rest."""
    matches = (_NAME.fullmatch(name) for name in names)
    return [ClockReading(int(match[1]), int(match[2])) for match in matches if match]


class ClockJumpRecorder:
    """Records in the archive that the cluster's clock has jumped ahead of real time.

    A restore uses these records to refuse a target time at which the timestamps of changes were wrong.
    """

    def __init__(self, clock: LogClock, bucket: Bucket, calls: BucketCalls) -> None:
        self._clock = clock
        self._bucket = bucket
        self._calls = calls
        self._chain = ""
        self._recorded: ClockReading | None = None
        """The last reading that this process has added to `_chain`."""

    async def record(self, chain: str) -> None:
        """If the cluster's clock has jumped ahead of real time, store both times in the backup folder `chain`.

        A jump within `TOLERANCE_MS`, or one that this process has already recorded there, is ignored. Raises
        OSError if the bucket fails.
        """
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

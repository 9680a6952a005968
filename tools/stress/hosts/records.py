"""`Records`: load and check the results written by one host's processes."""

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

TIMEOUTS: Final = {"ask": 20.0, "query": 20.0, "lease": 20.0, "observe": 20.0, "timeout": 0.05, "send": 20.0}
"""The timeout in seconds of each kind of call, in the order of a visit.

All of them outlast an election, except for the call "timeout", which is meant to expire.
"""

LATE_SECONDS: Final = 3.0
"""How long after its timeout a call may end on a busy machine."""


class Records:
    """A snapshot of the file `records`. Its times are comparable, because processes share the
    monotonic clock.
    """

    def __init__(self, path: Path) -> None:
        self._lines = [json.loads(line) for line in path.read_text(encoding="utf-8").split("\n")[:-1]]
        self.ends = {line["id"]: line for line in self._of("end")}
        self.in_flight = [line for line in self._of("begin") if line["id"] not in self.ends]

    def _of(self, *kinds: str) -> list[dict[str, Any]]:
        return [line for line in self._lines if line["kind"] in kinds]

    def visits(self, since: float) -> int:
        """Return the number of complete visits (series of calls) that began after the monotonic
        time `since`.
        """
        begun = [
            line["id"].split()[1] for line in self._of("begin") if line["call"] == "ask" and line["at"] > since
        ]
        return sum(f"send {name}" in self.ends for name in begun)

    def faults(self, host: str, notes: list[str], killed: float) -> Iterator[str]:
        """Describe each violated expectation. Call this only when no call is in flight.

        `notes` holds the messages that the actor stored, and `killed` is the time at which the leader was
        killed.
        """
        effects = Counter(notes)
        is_hit = False
        for begin in self._of("begin"):
            name = begin["id"]
            end = self.ends[begin["id"]]
            if begin["call"] in ("send", "ask") and effects[name] != 1:
                yield f"{name} returned, but took effect {effects[name]} times"
            if end["at"] - begin["at"] > TIMEOUTS[begin["call"]] + LATE_SECONDS:
                yield f"{name} took {end['at'] - begin['at']:.1f} s, which is longer than its timeout"
            if end["sees_loop"] != (host == "jupyter"):
                yield f"after {name}, a running event loop is {'' if end['sees_loop'] else 'not '}visible"
            if begin["at"] < killed < end["at"] and begin["call"] != "timeout":
                is_hit = True
                ticks = [line["at"] for line in self._of("tick") if line["pid"] == begin["pid"]]
                if "gevent" in host and not any(begin["at"] < at < end["at"] for at in ticks):
                    yield f"no other greenlet ran while {name} waited for a leader"
        if not is_hit:
            yield "the leader died while no call was in flight"
        blocks = [(line["token"], line["kind"]) for line in self._of("enter", "leave")]
        if blocks != sorted(set(blocks)):
            yield "two holders of the lease overlapped, or their tokens did not increase"

"""`Records`: load and check the results written by one host's processes."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

TIMEOUTS: Final = {"ask": 20.0, "query": 20.0, "lease": 20.0, "observe": 20.0, "timeout": 0.05, "send": 20.0}
"""The calls in their order, with their seconds. All outlast an election, but "timeout" must time out."""

LATE_SECONDS: Final = 3.0
"""How long after its timeout a call may end on a busy machine."""


class Records:
    """The file as it is now. All processes of a machine have the same monotonic clock."""

    def __init__(self, path: Path) -> None:
        self._lines = [json.loads(line) for line in path.read_text(encoding="utf-8").split("\n")[:-1]]
        self.ends = {line["id"]: line for line in self._of("end")}
        self.open = [line for line in self._of("begin") if line["id"] not in self.ends]

    def _of(self, *kinds: str) -> list[dict[str, Any]]:
        return [line for line in self._lines if line["kind"] in kinds]

    def visits(self, since: float) -> int:
        """How many visits have begun after this time, and have ended."""
        begun = [
            line["id"].split()[1] for line in self._of("begin") if line["call"] == "ask" and line["at"] > since
        ]
        return sum(f"send {name}" in self.ends for name in begun)

    def faults(self, host: str, notes: list[str], killed: float) -> Iterator[str]:
        """What is wrong, given the actor's notes and the time of the leader's death. No call is open."""
        effects = Counter(notes)
        is_hit = False
        for begin in self._of("begin"):
            name, end = begin["id"], self.ends[begin["id"]]
            if begin["call"] in ("send", "ask") and effects[name] != 1:
                yield f"{name} has returned, and has taken effect {effects[name]} times"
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
            yield "the leader died while no call was open"
        blocks = [(line["token"], line["kind"]) for line in self._of("enter", "leave")]
        if blocks != sorted(set(blocks)):
            yield "the blocks of the lease overlap, or their tokens do not rise"

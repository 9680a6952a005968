"""Counts what happened in a run: faults, elections, commits."""

from __future__ import annotations

from collections import Counter

from casty.raft.types import Members, ServerId


class Tally:
    """Counts by name, so that a summary of many runs is their sum."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}  # faster than a Counter
        self._last_leader: dict[Members, ServerId] = {}

    @property
    def counts(self) -> Counter[str]:
        return Counter(self._counts)

    def add(self, name: str, count: int = 1) -> None:
        self._counts[name] = self._counts.get(name, 0) + count

    def fault(self, kind: str) -> None:
        self.add("faults")
        self.add(f"fault: {kind}")

    def elected(self, origin: Members, leader: ServerId) -> None:
        """A change of leader is an election after the cluster's first."""
        self.add("elections")
        if origin in self._last_leader:
            self.add("leader changes")
        self._last_leader[origin] = leader

    def __getitem__(self, name: str) -> int:
        return self._counts.get(name, 0)

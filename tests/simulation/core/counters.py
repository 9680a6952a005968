"""Statistics of a simulation run, such as the numbers of faults, elections and commits."""

from collections import Counter

from casty.raft.types import Members, ServerId


class Counters:
    """Named event counters, which can be summed over many runs."""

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
        """Count an election, and also a leader change unless it is the cluster's first election."""
        self.add("elections")
        if origin in self._last_leader:
            self.add("leader changes")
        self._last_leader[origin] = leader

    def __getitem__(self, name: str) -> int:
        return self._counts.get(name, 0)

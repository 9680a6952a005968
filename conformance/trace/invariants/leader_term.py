"""Tracks what a leader revealed about its log during one term.

A leader only appends, so all these observations must be consistent with each other.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from conformance.trace.invariants.violation import trim
from conformance.wire.message import Entry, Server

type Key = tuple[Server, int]
"""A server's identity, paired with the number of times the suite has tampered with its disk."""


class Run(NamedTuple):
    """Consecutive log entries of one term, from index `low` to `high` inclusive.

    `low_record` and `high_record` are the indexes of the trace records that revealed the two ends.
    """

    low: int
    high: int
    term: int
    low_record: int
    high_record: int

    def record_of(self, index: int) -> int:
        """Return the index of the trace record to cite as evidence for a log index within this run."""
        return self.low_record if index == self.low else self.high_record


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The term and index of a log entry, ordered by term first, as voters compare logs (VOTE-3)."""

    term: int
    index: int

    def __str__(self) -> str:
        return f"({self.index}, term {self.term})"


class Terms:
    """The terms of a log's entries, as far as the trace reveals them.

    Terms never decrease along a log, so it is enough to store the first and last known index of each term.
    """

    def __init__(self) -> None:
        self._runs: list[Run] = []

    def __iter__(self) -> Iterator[Run]:
        return iter(self._runs)

    def add(self, new: Run) -> tuple[int, Run] | None:
        """Record a run of entries, unless it contradicts what is already known.

        Returns:
            None on success, or else the log index of the conflict and the known run that it contradicts.
        """
        runs = self._runs
        at = bisect_right(runs, new.term, key=lambda run: run.term)
        same = runs[at - 1] if at and runs[at - 1].term == new.term else None
        before = at - 1 - (same is not None)
        if before >= 0 and runs[before].high >= new.low:
            return new.low, runs[before]
        if at < len(runs) and runs[at].low <= new.high:
            return new.high, runs[at]
        if same is None:
            runs.insert(at, new)
            return None
        low, low_record = min((same.low, same.low_record), (new.low, new.low_record))
        high, high_record = (
            (new.high, new.high_record) if new.high > same.high else (same.high, same.high_record)
        )
        runs[at - 1] = Run(low, high, new.term, low_record, high_record)
        return None

    def run_at(self, index: int) -> Run | None:
        """Return the run that contains a log index, or None if that entry's term is unknown."""
        run = self.run_before(index)
        return run if run is not None and run.high >= index else None

    def run_before(self, index: int) -> Run | None:
        """Return the last run that starts at or before a log index, or None if there is none."""
        at = bisect_right(self._runs, index, key=lambda run: run.low)
        return self._runs[at - 1] if at else None


def runs_of(prev: tuple[int, int], entries: Iterable[Entry], record: int) -> list[Run]:
    """Group the entries of an AppendEntries request into runs of equal terms.

    Args:
        prev: The request's (prev_log_index, prev_log_term). That entry is included unless its index is 0.
        entries: The request's entries.
        record: The index of the request's record in the trace.
    """
    index, term = prev
    runs = [Run(index, index, term, record, record)] if index else []
    for entry in entries:
        index += 1
        if runs and runs[-1].term == entry.term:
            runs[-1] = runs[-1]._replace(high=index)
        else:
            runs.append(Run(index, index, entry.term, record, record))
    return runs


@dataclass(slots=True, eq=False)
class LeaderTerm:
    """What the trace reveals about one server's candidacy in one term, and about its leadership if it won."""

    key: Key
    term: int
    members: tuple[Server, ...] | None = None
    """The member list in its RequestVote, or None if no such request was recorded."""
    formation: bool = False
    last: Position | None = None
    """The position of its last log entry when it requested votes."""
    asked_record: int = -1
    grants: dict[Server, int] = field(default_factory=dict["Server", int])
    """The index of the trace record of each vote that it received, by voter."""
    led_record: int | None = None
    """The index of the trace record of its first request as leader, or None if it has sent none."""
    terms: Terms = field(default_factory=Terms)
    is_unreliable: bool = False
    """Whether it has contradicted itself about its log, which makes that log useless as evidence."""
    commit: int = 0
    """The highest commit index that it has announced."""
    commit_record: int = -1
    sent: dict[str, int] = field(default_factory=dict[str, int])
    """The highest log index that it has sent to each follower, by node id."""
    matches: dict[Server, tuple[int, int]] = field(default_factory=dict["Server", tuple[int, int]])
    """Each follower's highest acknowledged log index, and the index of the trace record that shows it."""
    got_irregular_vote: bool = False
    """Whether a scripted voter sent it an unsolicited vote, or voted with a different storage id."""
    got_irregular_ack: bool = False
    """Whether a scripted voter sent it an acknowledgment that no correct Raft server sends."""

    @property
    def server(self) -> Server:
        """The node id and storage id of the candidate or leader."""
        return self.key[0]

    @property
    def name(self) -> str:
        """The node id of the candidate or leader."""
        return self.server.node_id

    @property
    def first_own(self) -> int:
        """A lower bound on the index of the first entry that this leader created in its own term."""
        earlier = [run.high for run in self.terms if run.term < self.term]
        return max([*earlier, self.last.index if self.last is not None else 0]) + 1

    def position(self, index: int) -> Position:
        """Return a lower bound on the last position of any log that has this leader's entries up to `index`."""
        run = self.terms.run_before(index)
        return Position(run.term if run is not None else 0, index)


LEADER_TERMS_MAX = 256
"""The maximum number of candidacies and leaderships to remember. Beyond it, the oldest is forgotten."""


class LeaderTerms:
    """The candidates and leaders seen in a trace, by server and term, oldest first."""

    def __init__(self) -> None:
        self._all: dict[tuple[Key, int], LeaderTerm] = {}
        self.forgot = False
        """Whether any candidacy was evicted because of `LEADER_TERMS_MAX`."""

    def get(self, key: Key, term: int) -> LeaderTerm | None:
        """Return a server's candidacy in a term, or None if none was seen."""
        return self._all.get((key, term))

    def of(self, key: Key, term: int) -> LeaderTerm:
        """Return a server's candidacy in a term, creating it if none was seen before."""
        found = self._all.get((key, term))
        if found is None:
            found = self._all[key, term] = LeaderTerm(key, term)
            self.forgot |= trim(self._all, LEADER_TERMS_MAX)
        return found

    def __iter__(self) -> Iterator[LeaderTerm]:
        return iter(self._all.values())

"""Tracks what a leader revealed about its log during one term.

A leader only appends, so all these observations must be consistent with each other.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from conformance.trace.invariants.violation import trim
from conformance.wire.message import Entry, Server

type Key = tuple[Server, int]


class Run(NamedTuple):
    """Neighbouring entries of one term, with the records that show the first and the last."""

    low: int
    high: int
    term: int
    low_record: int
    high_record: int

    def record_of(self, index: int) -> int:
        """The record to show for an index within the run."""
        return self.low_record if index == self.low else self.high_record


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """A place in a log as elections compare them: the term counts first (VOTE-3)."""

    term: int
    index: int

    def __str__(self) -> str:
        return f"({self.index}, term {self.term})"


class Terms:
    """The terms of a log's entries, as far as they are known.

    Terms never fall along a log. Two entries of one term therefore have only that term between them, and it is
    enough to remember the first and last index of each term."""

    def __init__(self) -> None:
        self._runs: list[Run] = []

    def __iter__(self) -> Iterator[Run]:
        return iter(self._runs)

    def add(self, new: Run) -> tuple[int, Run] | None:
        """Adds a run. If it contradicts a known one, adds nothing and returns the index and the known run."""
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
        """The run that holds this index; None if it is unknown."""
        run = self.run_before(index)
        return run if run is not None and run.high >= index else None

    def run_before(self, index: int) -> Run | None:
        """The last run that begins at or before an index."""
        at = bisect_right(self._runs, index, key=lambda run: run.low)
        return self._runs[at - 1] if at else None


def runs_of(prev: tuple[int, int], entries: Iterable[Entry], record: int) -> list[Run]:
    """The terms that an AppendEntries shows, including the entry before the new ones."""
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
    """One server in one term: as a candidate, and as the leader if it won."""

    key: Key
    term: int
    members: tuple[Server, ...] | None = None
    """The list that it named when it asked for votes; None if its VOTE_REQUEST was not seen"""
    formation: bool = False
    last: Position | None = None
    """The end of its log when it asked for votes"""
    asked_record: int = -1
    grants: dict[Server, int] = field(default_factory=dict["Server", int])
    """The servers that voted for it, each with the record"""
    led_record: int | None = None
    """The record of its first message as a leader"""
    terms: Terms = field(default_factory=Terms)
    is_unreliable: bool = False
    """It contradicted itself, so its log proves nothing"""
    commit: int = 0
    """The highest commit index it announced"""
    commit_record: int = -1
    sent: dict[str, int] = field(default_factory=dict[str, int])
    """The last index it sent to each node"""
    matches: dict[Server, tuple[int, int]] = field(default_factory=dict["Server", tuple[int, int]])
    """The last index that each server acknowledged, with the record"""
    got_irregular_vote: bool = False
    """Whether it was sent a vote for this term that no correct peer sends. See `ClusterView`."""
    got_irregular_ack: bool = False
    """Whether it was sent an acknowledgment for this term that no correct peer sends. See `ClusterView`."""

    @property
    def server(self) -> Server:
        return self.key[0]

    @property
    def name(self) -> str:
        return self.server.node_id

    @property
    def first_own(self) -> int:
        """The lowest index that its first entry of its own term can have; 1 if the end of its log is
        unknown."""
        earlier = [run.high for run in self.terms if run.term < self.term]
        return max([*earlier, self.last.index if self.last is not None else 0]) + 1

    def position(self, index: int) -> Position:
        """The position that a log has at least if it holds this leader's entries up to `index`."""
        run = self.terms.run_before(index)
        return Position(run.term if run is not None else 0, index)


LEADER_TERMS_MAX = 256
"""Leaders remembered. A healthy cluster has one; even under faults, frames of older terms stop early."""


class LeaderTerms:
    """All candidates and leaders, by server and term, the latest last."""

    def __init__(self) -> None:
        self._all: dict[tuple[Key, int], LeaderTerm] = {}
        self.forgot = False
        """Whether some were forgotten"""

    def get(self, key: Key, term: int) -> LeaderTerm | None:
        return self._all.get((key, term))

    def of(self, key: Key, term: int) -> LeaderTerm:
        """The entry for this server and term, made if it is new."""
        found = self._all.get((key, term))
        if found is None:
            found = self._all[key, term] = LeaderTerm(key, term)
            self.forgot |= trim(self._all, LEADER_TERMS_MAX)
        return found

    def __iter__(self) -> Iterator[LeaderTerm]:
        return iter(self._all.values())

"""Models of a server's log and of its durable state, with each log stored as a hash chain.

A *link* is the hash of an entry and all entries before it, so two logs with the same link at an index are
identical up to that index.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from casty.raft.types import Configuration, Entry, HardState
from tests.simulation.core.violation import Violation

type Link = int


def link(before: Link, entry: Entry) -> Link:
    """Return the hash of a log that consists of the prefix with hash `before`, followed by `entry`.

    Python's hashes differ between processes, so a link must never appear in a trace.
    """
    return hash((before, entry))


class IndexedConfiguration(NamedTuple):
    """A configuration, with the index of the entry that introduced it or of the snapshot that contains it."""

    at: int
    configuration: Configuration


class Delta(NamedTuple):
    """A `Write` with its entries replaced by their terms and hashes. The fields mirror those of `Write`."""

    token: int
    hard_state: HardState | None
    snapshot: tuple[int, int, Link] | None
    covered: Configuration | None
    """The configuration in the snapshot, if the write has one."""
    first_index: int | None
    terms: list[int]
    links: list[Link]
    base: tuple[int, int, Link] | None
    configurations: list[IndexedConfiguration]
    """The configurations that the written entries introduce."""


@dataclass(slots=True)
class LogHashChain:
    """A model of a Raft log that stores only the term and the cumulative hash of each entry.

    `base` is the index of the last discarded entry, and `covered` is the last index included in the snapshot.
    """

    base: int = 0
    base_term: int = 0
    base_link: Link = 0
    covered: int = 0
    covered_term: int = 0
    terms: list[int] = field(default_factory=list[int])
    links: list[Link] = field(default_factory=list[Link])
    configurations: list[IndexedConfiguration] = field(default_factory=list[IndexedConfiguration])
    """The configurations in the snapshot and the log, oldest first. The last one is in force."""
    last: int = 0
    """The index of the last entry. It is read at every step, so `change` caches it here."""

    @property
    def configuration(self) -> Configuration | None:
        """The configuration in force, computed independently of the Raft core (MEMBERS-2)."""
        return self.configurations[-1].configuration if self.configurations else None

    @property
    def last_term(self) -> int:
        return self.terms[-1] if self.terms else self.base_term

    def link_at(self, index: int) -> Link | None:
        """Return the hash of the log up to `index`, or None if the index is before the base or
        after the end.
        """
        if self.base < index <= self.last:
            return self.links[index - self.base - 1]
        return self.base_link if index == self.base else None

    def term_at(self, index: int) -> int | None:
        if self.base < index <= self.last:
            return self.terms[index - self.base - 1]
        return self.base_term if index == self.base else None

    def change(self, delta: Delta) -> None:
        if delta.snapshot is not None and delta.base is not None and delta.covered is not None:
            self._cover(delta.snapshot[0], delta.snapshot[1])
            self._rebase(*delta.base)
            later = [each for each in self.configurations if each.at > delta.snapshot[0]]
            self.configurations = [IndexedConfiguration(delta.snapshot[0], delta.covered), *later]
        if delta.first_index is not None:
            at = delta.first_index - self.base - 1
            if not 0 <= at <= len(self.links):
                text = f"entries from {delta.first_index}, where the log is {self.base + 1}..{self.last}"
                raise Violation("log continuity", text)
            self.terms[at:] = delta.terms
            self.links[at:] = delta.links
            while self.configurations and self.configurations[-1].at >= delta.first_index:
                self.configurations.pop()
            self.configurations += delta.configurations
            self.last = self.base + len(self.links)

    def _cover(self, index: int, term: int) -> None:
        if index < self.covered:
            raise Violation("snapshot monotonic", f"a snapshot of {index} follows a snapshot of {self.covered}")
        self.covered = index
        self.covered_term = term

    def _rebase(self, index: int, term: int, link: Link) -> None:
        if not self.base <= index <= self.covered:
            raise Violation(
                "entries behind a snapshot", f"from {index + 1}, after {self.base}, to {self.covered}"
            )
        if index < self.covered > self.last:
            raise Violation(
                "entries behind a snapshot", f"a log up to {self.last} for a snapshot of {self.covered}"
            )
        del self.links[: index - self.base]
        del self.terms[: index - self.base]
        self.base = index
        self.base_term = term
        self.base_link = link
        self.last = max(self.last, index)

    def copy(self) -> LogHashChain:
        covered = self.covered, self.covered_term
        terms = self.terms[:]
        links = self.links[:]
        configurations = self.configurations[:]
        return LogHashChain(
            self.base, self.base_term, self.base_link, *covered, terms, links, configurations, self.last
        )


@dataclass(slots=True)
class DiskModel:
    """The checker's model of one server's durable state.

    It is kept after the disk is lost, because the votes and acknowledgments that relied on it still count.
    """

    hard_state: HardState = field(default_factory=HardState)
    chain: LogHashChain = field(default_factory=LogHashChain)
    ever_durable: set[Link] = field(default_factory=set[int])
    """The hash of every entry that was ever durable. A delayed acknowledgment may refer to a replaced entry."""
    pending: list[Delta] = field(default_factory=list[Delta])
    """The writes that have been issued but not yet synced, oldest first."""

    @property
    def configurations(self) -> list[IndexedConfiguration]:
        """The latest durable configuration, followed by those in pending writes."""
        return self.chain.configurations[-1:] + [
            each for delta in self.pending for each in delta.configurations
        ]

    def sync(self, token: int) -> None:
        """Apply the pending writes up to and including `token` to the durable state, in order."""
        while self.pending and self.pending[0].token <= token:
            delta = self.pending.pop(0)
            if delta.hard_state is not None:
                self.hard_state = delta.hard_state
            self.chain.change(delta)
            self.ever_durable.update(delta.links)
            if delta.snapshot is not None:
                self.ever_durable.add(delta.snapshot[2])

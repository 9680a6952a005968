"""The checker's model of one cluster: the leader of each term, and the committed log."""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import NamedTuple

from casty.raft.configuration import decode_configuration
from casty.raft.types import Configuration, Entry, EntryKind, Members, ServerId
from tests.simulation.core.log_hash_chain import Configured, Link, LogHashChain, Remembered, link
from tests.simulation.core.violation import Violation


def has_quorum(configuration: Configuration, servers: AbstractSet[ServerId]) -> bool:
    """Return whether `servers` include a majority of the voters and of any outgoing voters (MEMBERS-3)."""
    lists = (configuration.voters, configuration.outgoing)
    return all(2 * len(servers & set(voters)) > len(voters) for voters in lists if voters)


def describe(configuration: Configuration) -> str:
    """Format the non-empty member lists of a configuration for a failure message."""
    lists = zip(configuration._fields[1:], configuration[1:], strict=True)
    return ", ".join(f"{name} {' '.join(map(str, servers))}" for name, servers in lists if servers)


class CommittedEntry(NamedTuple):
    """A committed log entry, with the hash of the log up to and including it."""

    entry: Entry
    link: Link
    commit_term: int
    """The term of the leader that first committed the entry."""


@dataclass(slots=True)
class ClusterModel:
    """The history of one cluster across all of its membership changes.

    A run can contain several clusters, because a node that loses its disk becomes a new server and may form a
    new cluster. No two clusters that have committed an entry may share a founding server.
    """

    origin: Members
    remembered: dict[ServerId, Remembered]
    """The durable state of every server in the run."""
    forgotten: dict[ServerId, Remembered]
    """The contents of disks that were overwritten with a stale copy.

    Their earlier acknowledgments still count: the stale server is refused, and any majority of the remaining
    servers includes one that has the entry.
    """
    entries: dict[tuple[int, int], tuple[Link, Entry]] = field(
        default_factory=dict[tuple[int, int], "tuple[Link, Entry]"]
    )
    """Every entry seen in any log, with its hash, keyed by index and term."""
    settled: list[CommittedEntry] = field(default_factory=list[CommittedEntry])
    """The committed log. Entry 1 is at position 0."""
    configured: list[Configured] = field(default_factory=list[Configured])
    """The committed configurations, oldest first."""
    leaders: dict[int, tuple[ServerId, int]] = field(default_factory=dict[int, "tuple[ServerId, int]"])
    """The server that led each term, and its boot number."""
    chains: dict[int, LogHashChain] = field(default_factory=dict[int, LogHashChain])
    """The log of each term's leader, frozen when it stopped leading."""
    states: dict[int, tuple[int, int]] = field(default_factory=dict[int, tuple[int, int]])
    """The state machine's command count and digest after each log index."""

    def enter(self, before: Link, index: int, entry: Entry) -> Link:
        """Record an entry that follows the log prefix with hash `before`, and return the new hash.

        This checks the Log Matching Property (paper, Figure 3): two logs that have an entry with the same index
        and term are identical up to that entry.
        """
        there = link(before, entry)
        known = self.entries.setdefault((index, entry.term), (there, entry))
        if known[0] != there:
            raise Violation("log matching", f"two entries {index} of term {entry.term}, or two histories of it")
        return there

    def settle(self, index: int, there: Link, term: int, leader_term: int) -> None:
        """Append an entry to the committed log, noting that the leader of `leader_term` committed it first."""
        assert index == len(self.settled) + 1
        entry = self.entries[index, term][1]
        self.settled.append(CommittedEntry(entry, there, leader_term))
        if entry.kind is EntryKind.MEMBERS:
            self.configured.append(Configured(index, decode_configuration(entry.data)))

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration in force after the committed entry at `index`."""
        return next(each.configuration for each in reversed(self.configured) if each.at <= index)

    def has(self, server: ServerId, index: int, there: Link) -> bool:
        """Return whether the server's disk holds the entry, or held it before compaction or a stale restore."""
        memories = (self.remembered.get(server), self.forgotten.get(server))
        return any(
            memory is not None and (memory.chain.link_at(index) == there or memory.chain.base >= index)
            for memory in memories
        )

    def require_durable(self, configuration: Configuration, index: int, there: Link) -> None:
        """Check that a quorum of `configuration` has the entry on disk (COMMIT-1, MEMBERS-3)."""
        holders = {server for server in configuration.servers if self.has(server, index, there)}
        if not has_quorum(configuration, holders):
            names = ", ".join(sorted(map(str, holders)))
            text = f"{index} is announced by {describe(configuration)}; on disk it is only at {names or 'none'}"
            raise Violation("committed on a majority", text)

    def last_settled_before(self, term: int) -> tuple[int, Link]:
        """Return the index and hash of the last entry committed by a leader before `term`, or (0, 0)."""
        for index in range(len(self.settled), 0, -1):
            if self.settled[index - 1].commit_term < term:
                return index, self.settled[index - 1].link
        return 0, 0

    def leader_link(self, term: int, index: int) -> Link | None:
        """Return the hash at `index` in the log of the leader of `term`, or None if it had no such entry."""
        chain = self.chains.get(term)
        if chain is None:
            return None
        if index < chain.base:
            return self.settled[index - 1].link
        return chain.link_at(index)

    def holds(self, chain: LogHashChain) -> bool:
        """Return whether a log belongs to this cluster, judging by its oldest retained entry."""
        index = chain.base + 1 if chain.links else chain.base
        there, term = chain.link_at(index), chain.term_at(index)
        return term is not None and self.entries.get((index, term), (None,))[0] == there

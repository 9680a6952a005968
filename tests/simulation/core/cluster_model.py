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
    """Whether these are a majority of the voters and, during a change, of the outgoing ones (MEMBERS-3)."""
    lists = (configuration.voters, configuration.outgoing)
    return all(2 * len(servers & set(voters)) > len(voters) for voters in lists if voters)


def describe(configuration: Configuration) -> str:
    """The lists of a configuration that are not empty."""
    lists = zip(configuration._fields[1:], configuration[1:], strict=True)
    return ", ".join(f"{name} {' '.join(map(str, servers))}" for name, servers in lists if servers)


class CommittedEntry(NamedTuple):
    """A committed entry: it can never change."""

    entry: Entry
    link: Link
    commit_term: int
    """Of the leader that announced it first."""


@dataclass(slots=True)
class ClusterModel:
    """The history of the cluster that these servers formed, across all membership changes.

    There can be several in one run: a node that lost its disk is another server, and may found another cluster.
    Their origins must not share a server, though.
    """

    origin: Members
    remembered: dict[ServerId, Remembered]
    """Of all servers of the run, by pair."""
    forgotten: dict[ServerId, Remembered]
    """What those held whose disk an older copy has replaced. They are kept out; what they acknowledged counts
    on, for of the others any majority has one that holds it."""
    entries: dict[tuple[int, int], tuple[Link, Entry]] = field(
        default_factory=dict[tuple[int, int], "tuple[Link, Entry]"]
    )
    """By index and term."""
    settled: list[CommittedEntry] = field(default_factory=list[CommittedEntry])
    """By index, from 1."""
    configured: list[Configured] = field(default_factory=list[Configured])
    """The committed configurations, oldest first."""
    leaders: dict[int, tuple[ServerId, int]] = field(default_factory=dict[int, "tuple[ServerId, int]"])
    """By term: the server, and which of its boots."""
    chains: dict[int, LogHashChain] = field(default_factory=dict[int, LogHashChain])
    """By term: the leader's log; as it was when it ceased to lead, if it did."""
    states: dict[int, tuple[int, int]] = field(default_factory=dict[int, tuple[int, int]])
    """By index: the number and the digest of the commands up to there."""

    def enter(self, before: Link, index: int, entry: Entry) -> Link:
        """An entry appears in a log, after the one of link `before`.

        Log matching (Figure 3): equal index and term mean equal entries, there and everywhere before.
        """
        there = link(before, entry)
        known = self.entries.setdefault((index, entry.term), (there, entry))
        if known[0] != there:
            raise Violation("log matching", f"two entries {index} of term {entry.term}, or two histories of it")
        return there

    def settle(self, index: int, there: Link, term: int, leader_term: int) -> None:
        """The leader of `leader_term` is the first to announce this commit."""
        assert index == len(self.settled) + 1
        entry = self.entries[index, term][1]
        self.settled.append(CommittedEntry(entry, there, leader_term))
        if entry.kind is EntryKind.MEMBERS:
            self.configured.append(Configured(index, decode_configuration(entry.data)))

    def configuration_at(self, index: int) -> Configuration:
        """The configuration after this committed entry."""
        return next(each.configuration for each in reversed(self.configured) if each.at <= index)

    def has(self, server: ServerId, index: int, there: Link) -> bool:
        """Whether the server has, or had, that entry on its disk."""
        memories = (self.remembered.get(server), self.forgotten.get(server))
        return any(
            memory is not None and (memory.chain.link_at(index) == there or memory.chain.base >= index)
            for memory in memories
        )

    def require_durable(self, configuration: Configuration, index: int, there: Link) -> None:
        """A quorum of that configuration has the entry on its disks (spec COMMIT-1, MEMBERS-3)."""
        holders = {server for server in configuration.servers if self.has(server, index, there)}
        if not has_quorum(configuration, holders):
            names = ", ".join(sorted(map(str, holders)))
            text = f"{index} is announced by {describe(configuration)}; on disk it is only at {names or 'none'}"
            raise Violation("committed on a majority", text)

    def last_settled_before(self, term: int) -> tuple[int, Link]:
        """The last index that was committed by a leader of an earlier term, with its link."""
        for index in range(len(self.settled), 0, -1):
            if self.settled[index - 1].commit_term < term:
                return index, self.settled[index - 1].link
        return 0, 0

    def leader_link(self, term: int, index: int) -> Link | None:
        """The link at `index` in the log of the leader of `term`; None where it had no such entry."""
        chain = self.chains.get(term)
        if chain is None:
            return None
        if index < chain.base:
            return self.settled[index - 1].link
        return chain.link_at(index)

    def holds(self, chain: LogHashChain) -> bool:
        """Whether this log is one of this cluster's: its first entry that is known here is in it."""
        index = chain.base + 1 if chain.links else chain.base
        there, term = chain.link_at(index), chain.term_at(index)
        return term is not None and self.entries.get((index, term), (None,))[0] == there

"""The checker's model of one cluster: the leader of each term, and the committed log."""

from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import NamedTuple

from casty.raft.configuration import decode_configuration
from casty.raft.types import Configuration, Entry, EntryKind, Members, ServerId
from tests.simulation.core.log_hash_chain import DiskModel, IndexedConfiguration, Link, LogHashChain, link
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
    disk_models: dict[ServerId, DiskModel]
    """The durable state of every server in the run."""
    replaced_disks: dict[ServerId, DiskModel]
    """The contents of disks that were overwritten with a stale copy.

    Their earlier acknowledgments still count: the stale server is refused, and any majority of the remaining
    servers includes one that has the entry.
    """
    entries: dict[tuple[int, int], tuple[Link, Entry]] = field(
        default_factory=dict[tuple[int, int], "tuple[Link, Entry]"]
    )
    """Every entry seen in any log, with its hash, keyed by index and term."""
    committed: list[CommittedEntry] = field(default_factory=list[CommittedEntry])
    """The committed log. Entry 1 is at position 0."""
    configurations: list[IndexedConfiguration] = field(default_factory=list[IndexedConfiguration])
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
        entry_hash = link(before, entry)
        known = self.entries.setdefault((index, entry.term), (entry_hash, entry))
        if known[0] != entry_hash:
            raise Violation("log matching", f"two entries {index} of term {entry.term}, or two histories of it")
        return entry_hash

    def record_commit(self, index: int, entry_hash: Link, term: int, leader_term: int) -> None:
        """Append an entry to the committed log, noting that the leader of `leader_term` committed it first."""
        assert index == len(self.committed) + 1
        entry = self.entries[index, term][1]
        self.committed.append(CommittedEntry(entry, entry_hash, leader_term))
        if entry.kind is EntryKind.MEMBERS:
            self.configurations.append(IndexedConfiguration(index, decode_configuration(entry.data)))

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration in force after the committed entry at `index`."""
        return next(each.configuration for each in reversed(self.configurations) if each.at <= index)

    def has(self, server: ServerId, index: int, entry_hash: Link) -> bool:
        """Return whether the server's disk holds the entry, or held it before compaction or a stale restore."""
        disk_models = (self.disk_models.get(server), self.replaced_disks.get(server))
        return any(
            disk_model is not None
            and (disk_model.chain.link_at(index) == entry_hash or disk_model.chain.base >= index)
            for disk_model in disk_models
        )

    def require_durable(self, configuration: Configuration, index: int, entry_hash: Link) -> None:
        """Check that a quorum of `configuration` has the entry on disk (COMMIT-1, MEMBERS-3)."""
        holders = {server for server in configuration.servers if self.has(server, index, entry_hash)}
        if not has_quorum(configuration, holders):
            names = ", ".join(sorted(map(str, holders)))
            text = f"{index} is announced by {describe(configuration)}; on disk it is only at {names or 'none'}"
            raise Violation("committed on a majority", text)

    def last_committed_before(self, term: int) -> tuple[int, Link]:
        """Return the index and hash of the last entry committed by a leader before `term`, or (0, 0)."""
        for index in range(len(self.committed), 0, -1):
            if self.committed[index - 1].commit_term < term:
                return index, self.committed[index - 1].link
        return 0, 0

    def leader_link(self, term: int, index: int) -> Link | None:
        """Return the hash at `index` in the log of the leader of `term`, or None if it had no such entry."""
        chain = self.chains.get(term)
        if chain is None:
            return None
        if index < chain.base:
            return self.committed[index - 1].link
        return chain.link_at(index)

    def holds(self, chain: LogHashChain) -> bool:
        """Return whether a log belongs to this cluster, judging by its oldest retained entry."""
        index = chain.base + 1 if chain.links else chain.base
        entry_hash = chain.link_at(index)
        term = chain.term_at(index)
        return term is not None and self.entries.get((index, term), (None,))[0] == entry_hash

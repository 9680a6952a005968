"""Raft's data types: terms, indexes, servers, entries, snapshots, and what storage writes and recovers."""

from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, NewType

Term = NewType("Term", int)
"""A period that begins with an election; it has at most one leader (paper §5.1)."""

Index = NewType("Index", int)
"""A position in the log. The first entry has index 1; 0 means "before the log"."""

Millis = NewType("Millis", int)
"""A time on the caller's monotonic clock, in whole milliseconds."""

NodeId = NewType("NodeId", str)
"""The name of a node: ASCII ``[A-Za-z0-9._:-]{1,64}``, compared and sorted by bytes."""

StoreId = NewType("StoreId", bytes)
"""A storage id: 128 random bits, generated with a data directory, or at each start of a node without one."""

ClusterId = NewType("ClusterId", bytes)
"""128 random bits drawn by the first leader; entry 1 and every snapshot carry them."""

type ConnectionHandle = Hashable
"""The host's own object for a connection, or None. The core only compares it and passes it back."""


class ServerId(NamedTuple):
    """A server in the paper's sense: a node id together with its storage id.

    A node that loses its disk becomes a different server, because it has forgotten its votes and the
    entries it acknowledged.
    """

    node_id: NodeId
    store_id: StoreId

    def __str__(self) -> str:
        return f"{self.node_id}/{self.store_id.hex()[:8]}"


class Boot(NamedTuple):
    """Identifies one run of a server process that uses a given data directory."""

    boot_id: bytes
    revision: int
    """The storage revision once this process had durably recorded its start (spec HELLO-10)."""


class PeerRevision(NamedTuple):
    """The storage revision (a write counter) that a peer last announced.

    It is used to detect that the peer has restarted from an outdated copy of its data directory.
    """

    server: ServerId
    revision: int
    """The highest storage revision that the peer has announced (spec HELLO-10)."""
    boot_id: bytes
    """Identifies the process that announced the revision."""
    refused: tuple[bytes, ...] = ()
    """The boot ids of recent processes that used a stale data directory. They are refused permanently."""
    address: str = ""
    """The peer's last known host:port. It is dialed after a restart, in case all seeds are gone."""


type Members = tuple[ServerId, ...]
"""A list of servers, sorted by node id, with distinct ids."""


class Configuration(NamedTuple):
    """The cluster's membership, as stored in `members` entries and in every snapshot."""

    cluster_id: ClusterId
    voters: Members
    outgoing: Members = ()
    """The old voters (C_old) during joint consensus, and empty otherwise (paper §6)."""
    learners: Members = ()
    """Servers that receive the log but do not vote."""
    newcomers: Members = ()
    """Servers that will become voters once they have caught up (spec MEMBERS-9)."""
    ancestors: bytes = b""
    """The concatenated ids of the clusters that this one was restored or recovered from (spec RESTORE-1)."""

    @property
    def servers(self) -> frozenset[ServerId]:
        """All servers in this configuration, whether or not they vote."""
        return frozenset((*self.voters, *self.outgoing, *self.learners, *self.newcomers))

    def has_vote(self, server: ServerId) -> bool:
        """Return whether `server` counts toward a quorum."""
        return server in self.voters or server in self.outgoing

    def is_only_voter(self, server: ServerId) -> bool:
        """Return whether `server` is the only one that counts toward a quorum."""
        return len(self.voters) <= 1 and {*self.voters, *self.outgoing} == {server}


class EntryKind(StrEnum):
    """The type of a Raft log entry. The host passes only command entries to the application."""

    MEMBERS = "members"
    NOOP = "noop"
    COMMAND = "command"


class Entry(NamedTuple):
    """A Raft log entry. Its index is not stored, because its position in the log implies it."""

    term: Term
    kind: EntryKind
    data: bytes


class HardState(NamedTuple):
    """State that must be durable before sending any message that depends on it (Figure 2, persistent state)."""

    term: Term = Term(0)
    voted_for: ServerId | None = None
    lock: Members | None = None
    """The member list that this server voted for in a formation election. Once non-empty, it never changes.

    An empty list binds the server to no cluster. It only makes the server keep its storage id, because
    others may lock a list that includes it (spec FORM-15).
    """


class Snapshot(NamedTuple):
    """Metadata for a snapshot of the application's state at `last_included_index`. The data is in storage.

    Snapshots with equal fields are interchangeable, regardless of which server took them.
    """

    last_included_index: Index
    last_included_term: Term
    origin: Members
    """The voters of entry 1, which identify the cluster in elections (spec FORM-6)."""
    configuration: Configuration
    """The configuration as of `last_included_index`."""
    size: int = 0
    """The size of the snapshot's data in bytes."""
    checksum: int = 0
    """CRC-32 of the data."""


class SnapshotChunk(NamedTuple):
    """A chunk of a snapshot received from the leader. A chunk at offset 0 discards any earlier chunks."""

    snapshot: Snapshot
    offset: int
    data: bytes

    def completes(self, snapshot: Snapshot | None) -> bool:
        """Return whether this is the final chunk of `snapshot`."""
        return self.snapshot == snapshot and self.offset + len(self.data) == self.snapshot.size


@dataclass(frozen=True, slots=True)
class LogBase:
    """The last entry that was discarded from the log; index 0 if none was."""

    index: Index = Index(0)
    term: Term = Term(0)


class Write(NamedTuple):
    """A set of changes to the durable state. Storage writes `chunks` first, and then the rest in field order.

    Writes become durable in token order. Storage may cover several with a single fsync.
    """

    token: int
    """A number that increases by one with each write, and is echoed in `Persisted`."""
    hard_state: HardState | None = None
    snapshot: Snapshot | None = None
    """A snapshot that replaces the log through `base`. Its data is already saved, or completed by `chunks`."""
    first_index: Index | None = None
    """The index from which `entries` replace the log, or None to leave the log unchanged."""
    entries: tuple[Entry, ...] = ()
    base: LogBase | None = None
    """The last entry to discard when writing `snapshot`. At most, and by default, the snapshot's last entry."""
    peers: tuple[PeerRevision, ...] | None = None
    """The peers' storage revisions, replacing the stored ones, or None to leave them unchanged."""
    chunks: tuple[SnapshotChunk, ...] = ()
    """Chunks of an incoming snapshot. They need not survive a crash unless `snapshot` refers to them."""
    kept: tuple[Snapshot, ...] = ()
    """Older snapshots whose data must be retained when writing `snapshot`."""


class OlderEntries(NamedTuple):
    """Metadata about log entries that are kept only on disk because they do not fit in memory."""

    last_index: Index
    size: int
    """An upper bound on the entries' total wire size in bytes."""
    terms: tuple[tuple[Index, Term], ...]
    """The (first index, term) pair of each term."""
    sizes: tuple[tuple[Index, int], ...]
    """Sampled (index, cumulative size) pairs, starting at the log's base."""
    members: tuple[tuple[Index, Entry], ...] = ()
    """The entries of kind `members` after the snapshot."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """The state recovered from storage at startup. The defaults describe empty storage."""

    store_id: StoreId
    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot | None = None
    entries: tuple[Entry, ...] = ()
    """The log after `older`, or from index ``base.index + 1`` on. The snapshot may cover a part of it."""
    kept_from: LogBase | None = None
    """The last entry before the log, if the log begins before the snapshot's end."""
    peers: tuple[PeerRevision, ...] = ()
    boots: tuple[Boot, ...] = field(default=(), compare=False)
    """The most recent process starts on this storage, newest first, beginning with the current one.

    They are excluded from comparisons, because different starts may recover the same contents.
    """
    older: OlderEntries | None = None
    """Metadata about the entries left on disk because they exceed the log's memory limit."""

    @property
    def base(self) -> LogBase:
        """The index and term of the entry that immediately precedes the first entry in the log."""
        if self.kept_from is not None:
            return self.kept_from
        return base_after(self.snapshot)

    @property
    def last_index(self) -> Index:
        """The index of the last entry, or the base index if the log is empty."""
        before = self.base.index if self.older is None else self.older.last_index
        return Index(before + len(self.entries))


def base_after(snapshot: Snapshot | None) -> LogBase:
    """Return the index and term of the last entry that `snapshot` covers, as a `LogBase`."""
    if snapshot is None:
        return LogBase()
    return LogBase(snapshot.last_included_index, snapshot.last_included_term)

"""The values of Raft: terms, indexes, servers, entries, snapshots, and what a store writes and reads."""

from __future__ import annotations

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
"""128 random bits, drawn when a data directory is made, or at each boot of a node without a directory."""

ClusterId = NewType("ClusterId", bytes)
"""128 random bits drawn by the first leader; entry 1 and every snapshot carry them."""


class ServerId(NamedTuple):
    """One server in the sense of the paper: a node together with its store.

    A node that lost its disk is another server, because it has lost its votes and its acknowledgements.
    """

    node_id: NodeId
    store_id: StoreId

    def __str__(self) -> str:
        return f"{self.node_id}/{self.store_id.hex()[:8]}"


class Boot(NamedTuple):
    """One start of a process on a data directory."""

    boot_id: bytes
    revision: int
    """The revision of the directory when that process had made its start durable (spec HELLO-10)."""


class PeerRevision(NamedTuple):
    """What another server last announced about its data directory; an older copy of it is behind that."""

    server: ServerId
    revision: int
    """The highest revision it has announced (spec HELLO-10)."""
    boot_id: bytes
    """The boot that announced it."""
    refused: tuple[bytes, ...] = ()
    """The latest boots that used older copies of the directory. They are refused for good."""
    address: str = ""
    """Where it could be reached, as host:port. It is dialled after a restart, when all seeds may be gone."""


type Members = tuple[ServerId, ...]
"""A list of servers, sorted by node id, with distinct ids."""


class Configuration(NamedTuple):
    """Who belongs to the cluster. Entries of kind `members` and every snapshot contain it."""

    cluster_id: ClusterId
    voters: Members
    outgoing: Members = ()
    """The old voters while the change to `voters` is joint (paper §6); empty otherwise."""
    learners: Members = ()
    """They get the log, but do not vote."""
    newcomers: Members = ()
    """They will vote as soon as they have caught up (spec MEMBERS-9)."""
    ancestors: bytes = b""
    """The joined ids of the clusters that this one was restored or recovered from (spec RESTORE-1)."""

    @property
    def servers(self) -> frozenset[ServerId]:
        """All servers that the configuration names."""
        return frozenset((*self.voters, *self.outgoing, *self.learners, *self.newcomers))

    def has_vote(self, server: ServerId) -> bool:
        """Whether the votes and acknowledgements of this server count."""
        return server in self.voters or server in self.outgoing


class EntryKind(StrEnum):
    """The kind of an entry. The application sees only commands."""

    MEMBERS = "members"
    NOOP = "noop"
    COMMAND = "command"


class Entry(NamedTuple):
    """One entry of the log. Its index follows from its position in the log."""

    term: Term
    kind: EntryKind
    data: bytes


class HardState(NamedTuple):
    """What must be durable before any message that depends on it leaves (paper, Figure 2: persistent state)."""

    term: Term = Term(0)
    voted_for: ServerId | None = None
    lock: Members | None = None
    """The member list that this server has voted for in a formation; set once and never changed.

    An empty one binds the server to no cluster. It only keeps its store id, because others may lock a list that
    names it (spec FORM-15)."""


class Snapshot(NamedTuple):
    """The state of the application after entry `last_included_index`, without its data, which is in the store.

    Two snapshots are the same if all fields are equal, whichever server has made them.
    """

    last_included_index: Index
    last_included_term: Term
    origin: Members
    """The voters of entry 1, which identify the cluster in elections (spec FORM-6)."""
    configuration: Configuration
    """The one at that index."""
    size: int = 0
    """Of the data, in bytes."""
    checksum: int = 0
    """CRC-32 of the data."""


class SnapshotChunk(NamedTuple):
    """A part of a snapshot that comes from the leader. One at offset 0 replaces what has come before."""

    snapshot: Snapshot
    offset: int
    data: bytes

    def completes(self, snapshot: Snapshot | None) -> bool:
        """Whether it is the last part of that snapshot."""
        return self.snapshot == snapshot and self.offset + len(self.data) == self.snapshot.size


@dataclass(frozen=True, slots=True)
class LogBase:
    """The last entry that was discarded from the log; index 0 if none was."""

    index: Index = Index(0)
    term: Term = Term(0)


class Write(NamedTuple):
    """Changes of the durable state, to be written in the order of the fields.

    Writes are durable in the order of their tokens; a store may make several durable with one fsync.
    """

    token: int
    """Rises by one with each write. `Persisted` repeats it."""
    hard_state: HardState | None = None
    snapshot: Snapshot | None = None
    """Replaces the log up to and including `base`. Its data was saved before, or is complete with `chunks`."""
    first_index: Index | None = None
    """The log from here on is replaced by `entries`. None leaves the log as it is."""
    entries: tuple[Entry, ...] = ()
    base: LogBase | None = None
    """With `snapshot`: the last entry to discard, at most the snapshot's last one. None means that one."""
    peers: tuple[PeerRevision, ...] | None = None
    """Replaces what is known about other servers' directories. None leaves that as it is."""
    chunks: tuple[SnapshotChunk, ...] = ()
    """Parts of a snapshot that arrives. A crash may lose them, unless `snapshot` refers to them."""
    kept: tuple[Snapshot, ...] = ()
    """With `snapshot`: older ones whose data is still needed."""


class OlderEntries(NamedTuple):
    """What the core must know of the entries that are only on the disk, because the log is large."""

    last_index: Index
    size: int
    """The most bytes that they take on the wire."""
    terms: tuple[tuple[Index, Term], ...]
    """The first entry of each term."""
    sizes: tuple[tuple[Index, int], ...]
    """The total size up to the base of the log, and up to some of the entries."""
    members: tuple[tuple[Index, Entry], ...] = ()
    """The entries of kind `members` after the snapshot."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """The contents of a store when it was opened. The defaults are those of a new store."""

    store_id: StoreId
    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot | None = None
    entries: tuple[Entry, ...] = ()
    """The log after `older`, or from index ``base.index + 1`` on. The snapshot may cover a part of it."""
    kept_from: LogBase | None = None
    """The last entry before the log, if the log begins before the snapshot's end."""
    peers: tuple[PeerRevision, ...] = ()
    boots: tuple[Boot, ...] = field(default=(), compare=False)
    """The latest boots on the store, newest first. The first is the current one; the store drew its id.
    They are not compared, because another boot may find the same contents."""
    older: OlderEntries | None = None
    """The entries that are left on the disk, because they do not fit into the memory for the log."""

    @property
    def base(self) -> LogBase:
        """The last entry before the log."""
        if self.kept_from is not None:
            return self.kept_from
        return base_after(self.snapshot)

    @property
    def last_index(self) -> Index:
        """The index of the last entry; that of the base if there is none."""
        before = self.base.index if self.older is None else self.older.last_index
        return Index(before + len(self.entries))


def base_after(snapshot: Snapshot | None) -> LogBase:
    """The base of a log that keeps no entry of the snapshot."""
    if snapshot is None:
        return LogBase()
    return LogBase(snapshot.last_included_index, snapshot.last_included_term)

"""The events that go into the core, and the effects that come out of it in `Ready`."""

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import NamedTuple

from casty.raft.messages import Message, Refusal
from casty.raft.notices import Notice
from casty.raft.types import (
    ClusterId,
    ConnectionHandle,
    Entry,
    EntryKind,
    Index,
    Millis,
    NodeId,
    ServerId,
    Snapshot,
    Term,
    Write,
)


class Role(StrEnum):
    """A server's role in its current term. To other servers, a pre-candidate is still a follower."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


# ------------------------------------------------------------------------------------------------- events


class Received(NamedTuple):
    """A message arrived on the connection identified by `via`. Any reply uses the same connection."""

    sender: ServerId
    message: Message
    via: ConnectionHandle = None


class Proposed(NamedTuple):
    """A request to append `data` to the log. `proposal` is an opaque token returned with the outcome."""

    proposal: object
    data: bytes
    kind: EntryKind = EntryKind.COMMAND
    """The type of entry to append: usually a command, but a leader may also propose a no-op."""


class Persisted(NamedTuple):
    """Storage has made all writes durable, up to and including the one numbered `token`."""

    token: int


class EntriesLoaded(NamedTuple):
    """The result of `LoadEntries`. `entries` is empty if storage has already discarded them."""

    first: Index
    entries: tuple[Entry, ...]


class Connected(NamedTuple):
    """The connection that carries this server's requests to `server` has opened."""

    server: ServerId
    boot_id: bytes


class Disconnected(NamedTuple):
    """The connection to `server` was lost, along with any messages in flight."""

    server: ServerId


class LeaderDown(NamedTuple):
    """The leader appears to have crashed (spec ELECT-1).

    Its connection closed, and an attempt to reconnect was refused or closed as well.

    This event is only a hint. A false alarm can cause an unnecessary election, but never affects safety.
    """

    server: ServerId


class Discovered(NamedTuple):
    """An event that lists this server and the peers that announced themselves as cluster members.

    Only these servers are considered for cluster formation. `clusters` holds the cluster id of each one
    that already belongs to a cluster.
    """

    servers: frozenset[ServerId]
    clusters: Mapping[ServerId, ClusterId] = frozendict()


class FormationAllowed(NamedTuple):
    """Allows or forbids this server to help form a new cluster (spec FORM-16). By default, it is allowed.

    The event affects only a FRESH server, and never keeps it from joining a cluster that exists.
    """

    is_allowed: bool


class ChangeRequested(NamedTuple):
    """A request to change the cluster's membership. The result appears in `Ready.outcomes` under `key`.

    Retrying is safe: a change that is already in effect just appends one entry. Adding a node that is
    listed with a different storage id replaces the listed server.
    """

    key: object
    add: frozenset[NodeId] = frozenset()
    """Nodes to make voters. They must be connected."""
    learn: frozenset[NodeId] = frozenset()
    """Nodes to make learners, which receive the log but do not vote."""
    remove: frozenset[NodeId] = frozenset()
    timeout: Millis = Millis(10_000)
    """How long new servers may go without progress before the change is rolled back."""


class TransferRequested(NamedTuple):
    """A request to transfer leadership to another voter. The result appears in `Ready.outcomes` under `key`."""

    key: object
    to: NodeId | None = None
    """The target, or None to choose the voter with the highest match index."""


class Reader(NamedTuple):
    """A follower that requests a read index, and so can help to confirm the leader (spec READ-2)."""

    server: ServerId
    boot_id: bytes
    term: Term
    """The follower's term at some time after all the reads that it will serve with this index had arrived."""


class ReadRequested(NamedTuple):
    """A request for the log index that a linearizable read must wait for.

    The result appears in `Ready.read_indexes` under `key`.
    """

    key: object
    reader: Reader | None = None
    """The follower that asks, or None if the request is local or does not identify its sender."""


class CommitAwaited(NamedTuple):
    """A follower is waiting for the commit index, and should get it without the delay of spec COMMIT-7."""

    server: ServerId


class CommitReported(NamedTuple):
    """The leader of `term` has answered that a command which it appended at the index `entry` is committed."""

    entry: Index
    term: Term


class SnapshotTaken(NamedTuple):
    """A snapshot of the application's state has been saved to storage."""

    snapshot: Snapshot
    keeps_entries: bool = True
    """Whether to retain some entries that the snapshot covers. False if disk space is too low."""
    needed_from: Index | None = None
    """The first entry that a reader outside Raft, such as an archive, still needs. None if there is none."""


class ErasureRequested(NamedTuple):
    """A request to erase old data from disk.

    This applies to all state older than `clean_index`, and to the log entries that the snapshot covers.
    """

    clean_index: Index


class ChunkLoaded(NamedTuple):
    """Storage has finished reading the snapshot chunk requested by `LoadChunk`."""

    load: LoadChunk
    data: bytes | None
    """The chunk's bytes, or None if a newer snapshot has replaced the requested one."""


class BarrierSet(NamedTuple):
    """A request to be notified once this server has every entry that is committed now.

    The opaque `key` then appears in `Ready.passed_barriers`. A follower must learn the commit index from a
    request that its leader sent after the call. `via` is a connection on which that holds for all further
    requests, or None if there is no such connection yet. Repeat the event with the same key to add connections.
    """

    key: Hashable
    via: ConnectionHandle = None


class BarrierLifted(NamedTuple):
    """The caller has stopped waiting for the barrier identified by `key`."""

    key: Hashable


class Ticked(NamedTuple):
    """Time has passed. Early or duplicate ticks are harmless."""


type Event = (
    Received
    | Proposed
    | Persisted
    | EntriesLoaded
    | Connected
    | Disconnected
    | LeaderDown
    | Discovered
    | FormationAllowed
    | ChangeRequested
    | TransferRequested
    | ReadRequested
    | CommitAwaited
    | CommitReported
    | SnapshotTaken
    | ErasureRequested
    | ChunkLoaded
    | BarrierSet
    | BarrierLifted
    | Ticked
)


# ------------------------------------------------------------------------------------------------- effects


class Route(Enum):
    """A way to reach a server, other than the connection that carries the requests to it in order."""

    OUT_OF_BAND = "out of band"
    """Another connection to the same process, which those requests cannot delay (`casty.raft.out_of_band`)."""


class Outgoing(NamedTuple):
    """A message that is ready to send to the server `to`."""

    to: ServerId
    message: Message | Refusal
    via: ConnectionHandle | Route = None
    """For a response, the connection on which its request arrived. For a request, None or a `Route`."""


class LoadChunk(NamedTuple):
    """A request to read a snapshot chunk from storage for a follower. Answer it with `ChunkLoaded`."""

    to: ServerId
    snapshot: Snapshot
    offset: int
    size: int


class Committed(NamedTuple):
    """Committed, locally durable entries to apply in order, starting at `first_index`."""

    first_index: Index
    entries: tuple[Entry, ...]
    proposals: dict[Index, object]
    """This server's own proposals among the entries, by log index."""


class Stored(NamedTuple):
    """Committed entries to apply that are not in memory and must be read from storage.

    If storage no longer has them, a snapshot has replaced them and a `Restored` effect follows.
    """

    first_index: Index
    last_index: Index


class Restored(NamedTuple):
    """The application must restore this snapshot before it applies later entries."""

    snapshot: Snapshot


class Passed(NamedTuple):
    """This server has caught up with its leader, as requested by `BarrierSet`.

    `commit_index` covers every entry that was committed when the request was made, unless the leader had been
    deposed without knowing it (see `casty.raft.barrier`).
    """

    key: Hashable
    commit_index: Index


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The result of `ReadRequested`.

    Any server that has applied the log up to `index` reflects everything committed before the request.
    """

    key: object
    index: Index | None
    """The read index, or None if this server is not the leader. The caller may then retry on any server."""


class Result(StrEnum):
    """The result of a membership change or leadership transfer."""

    DONE = "done"
    REFUSED = "refused"
    """The request had no effect, or was rolled back."""
    BUSY = "busy"
    """The request had no effect, but a retry may succeed shortly."""
    UNCERTAIN = "uncertain"
    """The outcome is unknown. For example, the next leader may either complete a change or roll it back."""


class Outcome(NamedTuple):
    """The response to `ChangeRequested` or `TransferRequested`."""

    key: object
    result: Result
    reason: str = ""


class LoadEntries(NamedTuple):
    """A request to read entries from storage for a follower, because they are no longer in memory.

    Answer it with `EntriesLoaded`. A failed read is a storage failure, just like a failed write.
    """

    first: Index
    bytes_max: int
    """Stop reading once the entries' wire size reaches this many bytes."""


class LostData(NamedTuple):
    """A member is missing entries that it acknowledged, so it must be running on a stale data directory."""

    server: ServerId
    boot_id: bytes
    acknowledged: Index
    """The highest index that the member acknowledged to this leader in `term`."""
    term: Term


class Ready:
    """The effects for the caller to perform. Fields may be handled in any order, but `apply` is ordered.

    All messages may be sent immediately, even while `write` is in progress, because the core holds back any
    that must wait (spec PERSIST-2).

    This is not a dataclass: several instances are created per command, and default factories make that five
    times slower.
    """

    __slots__ = (
        "apply",
        "has_more",
        "messages",
        "notices",
        "outcomes",
        "passed_barriers",
        "read_indexes",
        "refused_not_leader",
        "refused_overloaded",
        "stale_members",
        "storage_reads",
        "uncertain_proposals",
        "write",
    )

    def __init__(self) -> None:
        self.has_more = False
        """Whether a follower needs more entries than fit in one request."""
        self.write: Write | None = None
        self.messages: list[Outgoing] = []
        self.apply: list[Committed | Stored | Restored] = []
        self.refused_not_leader: list[object] = []
        """Proposals that were not appended, because this server is not the leader or is giving up that role."""
        self.refused_overloaded: list[object] = []
        """Proposals that were not appended, because too much of the log is uncommitted."""
        self.uncertain_proposals: list[object] = []
        """Proposals that were appended, but whose outcome this server will not learn."""
        self.passed_barriers: list[Passed] = []
        """The answers to `BarrierSet`."""
        self.notices: list[Notice] = []
        self.stale_members: list[LostData] = []
        """Members that have lost acknowledged entries, and must be notified and excluded."""
        self.outcomes: list[Outcome] = []
        """The answers to `ChangeRequested` and `TransferRequested`."""
        self.read_indexes: list[ReadIndex] = []
        """The answers to `ReadRequested`."""
        self.storage_reads: list[LoadEntries | LoadChunk] = []
        """Reads for storage to perform. They may run concurrently with writes."""

    @property
    def has_only_common_effects(self) -> bool:
        """Whether the only effects are writing, sending and applying."""
        return not (
            self.notices
            or self.read_indexes
            or self.passed_barriers
            or self.storage_reads
            or self.outcomes
            or self.refused_not_leader
            or self.refused_overloaded
            or self.uncertain_proposals
            or self.stale_members
        )


class FollowerStatus(NamedTuple):
    """What a leader knows about one of its followers."""

    server: ServerId
    match: Index
    """The highest index known to be durably replicated on the follower (matchIndex in Figure 2)."""
    silent: Millis
    """Time since the follower last responded."""
    is_connected: bool


class Status(NamedTuple):
    """A summary of a server's state for operators and tools, using the names in the paper's Figure 2."""

    node_id: NodeId
    membership_state: str
    role: Role
    term: Term
    leader: ServerId | None
    voted_for: ServerId | None
    commit_index: Index
    durable_index: Index
    last_log_index: Index
    last_log_term: Term
    snapshot_index: Index
    snapshot_term: Term

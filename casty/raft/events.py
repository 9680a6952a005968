"""The events that go into the core, and the effects that come out of it in `Ready`."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import MappingProxyType
from typing import NamedTuple

from casty.raft.messages import Message, Refusal
from casty.raft.notices import Notice
from casty.raft.types import ClusterId, Entry, EntryKind, Index, Millis, NodeId, ServerId, Snapshot, Term, Write


class Role(StrEnum):
    """The role of a server in its term. For other servers, a pre-candidate is still a follower."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


# ------------------------------------------------------------------------------------------- what goes in


class Received(NamedTuple):
    """A message arrived. The reply gets the same `via`, which identifies the connection."""

    sender: ServerId
    message: Message
    via: object = None


class Proposed(NamedTuple):
    """The application wants `data` in the log; `proposal` comes back with the outcome."""

    proposal: object
    data: bytes
    kind: EntryKind = EntryKind.COMMAND
    """A leader may also need an entry without effect."""


class Persisted(NamedTuple):
    """All writes up to this token are durable."""

    token: int


class EntriesLoaded(NamedTuple):
    """The entries that `LoadEntries(first)` asked for; none if the store no longer has them."""

    first: Index
    entries: tuple[Entry, ...]


class Connected(NamedTuple):
    """The connection on which this server sends its requests to that node is open."""

    server: ServerId
    boot_id: bytes


class Disconnected(NamedTuple):
    """That connection is lost, and so is everything that was on its way."""

    server: ServerId


class LeaderDown(NamedTuple):
    """The connection to this leader closed, and a new one was refused or closed too (spec ELECT-1).

    This is a hint. A wrong one can cause an unnecessary election, but never affects safety.
    """

    server: ServerId


class Discovered(NamedTuple):
    """The servers that said hello as members, this one included. Formation considers only these.

    `clusters` has the ids of the clusters that some of them have announced to belong to.
    """

    servers: frozenset[ServerId]
    clusters: Mapping[ServerId, ClusterId] = MappingProxyType({})


class ChangeRequested(NamedTuple):
    """The members of the cluster are to change. `Ready.outcomes` returns `key` with the outcome.

    A change that is already true takes only one entry, so a caller may repeat it. If a node id is listed with
    another store than the connected one, adding that id replaces the listed server.
    """

    key: object
    add: frozenset[NodeId] = frozenset()
    """They become voters. They must be connected."""
    learn: frozenset[NodeId] = frozenset()
    """They become learners: they get the log, but do not vote."""
    remove: frozenset[NodeId] = frozenset()
    timeout: Millis = Millis(10_000)
    """How long the newcomers may take to catch up. The change is undone after that."""


class TransferRequested(NamedTuple):
    """Another voter is to lead. `Ready.outcomes` returns `key` with the outcome."""

    key: object
    to: NodeId | None = None
    """None means the voter whose log is the longest."""


class ReadRequested(NamedTuple):
    """A caller needs the index of a linearizable read. `Ready.reads` returns `key` with the index."""

    key: object


class SnapshotTaken(NamedTuple):
    """The application's state was serialised, and the store has saved it."""

    snapshot: Snapshot
    keeps_entries: bool = True
    """False if the disk has no space for `Options.kept_entries`."""


class ErasureRequested(NamedTuple):
    """The disk shall keep no state from before this entry, and no entries behind the snapshot."""

    clean_index: Index


class ChunkLoaded(NamedTuple):
    """The store has read what `LoadChunk` asked for."""

    load: LoadChunk
    data: bytes | None
    """None if a newer snapshot has replaced this one."""


class BarrierSet(NamedTuple):
    """A caller waits until this server has everything that is committed now.

    `Ready.passed` returns `key`, which the core does not interpret. A follower learns the commit index from its
    leader, in a request that the leader sent after the call. `via` is a connection on which all further
    requests were sent after the call; None if there is none yet. Repeat the event with the same key to add
    connections.
    """

    key: Hashable
    via: Hashable | None = None


class BarrierLifted(NamedTuple):
    """The caller no longer waits."""

    key: Hashable


class Ticked(NamedTuple):
    """Time has passed. Ticks that come early or twice do no harm."""


type Event = (
    Received
    | Proposed
    | Persisted
    | EntriesLoaded
    | Connected
    | Disconnected
    | LeaderDown
    | Discovered
    | ChangeRequested
    | TransferRequested
    | ReadRequested
    | SnapshotTaken
    | ErasureRequested
    | ChunkLoaded
    | BarrierSet
    | BarrierLifted
    | Ticked
)


# ------------------------------------------------------------------------------------------ what comes out


class Outgoing(NamedTuple):
    """A message that may leave now. A request goes to `to`; a reply goes back on `via`, as its request came."""

    to: ServerId
    message: Message | Refusal
    via: object = None


class LoadChunk(NamedTuple):
    """Read this part of a snapshot from the store, to be sent. `ChunkLoaded` returns it with the data."""

    to: ServerId
    snapshot: Snapshot
    offset: int
    size: int


class Committed(NamedTuple):
    """Entries to apply, in order, the first at `first_index`; all are committed and durable here."""

    first_index: Index
    entries: tuple[Entry, ...]
    proposals: dict[Index, object]
    """Those of this server, by the index of their entry."""


class Stored(NamedTuple):
    """Like `Committed`, but the entries must be read from the store, because they are not in memory.

    The store may no longer have them. Then a snapshot has replaced them, and its `Restored` follows.
    """

    first_index: Index
    last_index: Index


class Restored(NamedTuple):
    """The application must restore this snapshot before it applies later entries."""

    snapshot: Snapshot


class Passed(NamedTuple):
    """This server has everything that was committed when the barrier was set, up to `commit_index` at most."""

    key: Hashable
    commit_index: Index


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """The answer to `ReadRequested`.

    A state machine that has applied the log up to `index`, on any server, has everything that was committed
    before the request.
    """

    key: object
    index: Index | None
    """None if this server does not lead, or no longer leads. The caller may ask again, here or elsewhere."""


class Result(StrEnum):
    """How a change of members or a transfer of the leadership ended."""

    DONE = "done"
    REFUSED = "refused"
    """It has had no effect, or was undone."""
    BUSY = "busy"
    """It has had no effect. It may succeed in a moment."""
    UNCERTAIN = "uncertain"
    """This server no longer leads. The next leader may complete the change or undo it."""


class Outcome(NamedTuple):
    """The end of what `ChangeRequested` or `TransferRequested` asked for."""

    key: object
    result: Result
    reason: str = ""


class LoadEntries(NamedTuple):
    """Entries that the store must read, because a follower needs them and they are not in memory.

    `EntriesLoaded` returns them. A store that cannot read them has failed, as in a failed write.
    """

    first: Index
    bytes_max: int
    """When the entries take so much on the wire, they are enough."""


class LostData(NamedTuple):
    """This boot of a member does not have what the member acknowledged: its data is an older copy."""

    server: ServerId
    boot_id: bytes
    acknowledged: Index
    """The last entry of this leader's log that it acknowledged in `term`."""
    term: Term


class Ready:
    """What to do now. The fields may be handled in any order; the items of `apply` only in theirs.

    All messages may be sent at once, while `write` is still on its way to the disk: the core itself holds back
    those that must wait (spec PERSIST-2). The core makes several of these for each command, and a dataclass
    takes five times as long to make its lists.
    """

    __slots__ = (
        "apply",
        "has_more",
        "loads",
        "lost",
        "lost_data",
        "messages",
        "notices",
        "outcomes",
        "overloaded",
        "passed",
        "reads",
        "refused",
        "write",
    )

    def __init__(self) -> None:
        self.has_more = False
        """A follower needs more entries than fit into its request."""
        self.write: Write | None = None
        self.messages: list[Outgoing] = []
        self.apply: list[Committed | Stored | Restored] = []
        self.refused: list[object] = []
        """Proposals that were certainly not appended, because this server does not lead."""
        self.overloaded: list[object] = []
        """Proposals that were certainly not appended, because too much is not committed yet."""
        self.lost: list[object] = []
        """Proposals that were appended, but whose outcome this server will not learn."""
        self.passed: list[Passed] = []
        """The barriers that this server has passed."""
        self.notices: list[Notice] = []
        self.lost_data: list[LostData] = []
        """Members that must be told and kept out, because they have lost promises that they made."""
        self.outcomes: list[Outcome] = []
        self.reads: list[ReadIndex] = []
        self.loads: list[LoadEntries | LoadChunk] = []
        """What the store must read, at the same time as it writes."""

    @property
    def has_only_common_effects(self) -> bool:
        """Whether there is nothing to do beside writing, sending and applying."""
        return not (
            self.notices
            or self.reads
            or self.passed
            or self.loads
            or self.outcomes
            or self.refused
            or self.overloaded
            or self.lost
            or self.lost_data
        )


class FollowerStatus(NamedTuple):
    """What a leader knows about one of its followers."""

    server: ServerId
    match: Index
    """The last entry of the leader's log that it has durably, as far as the leader knows."""
    silent: Millis
    """How long ago it last answered."""
    is_connected: bool


class Status(NamedTuple):
    """A summary of a server for people and tools, with the names of Figure 2."""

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

"""A leader's replication state for one follower: how far their logs match, and what is in flight.

There are three replication modes:

- PROBE sends one request at a time, to find the last entry that both logs share.
- REPLICATE pipelines entries without waiting for responses.
- SNAPSHOT sends a snapshot in chunks, because the entries that the follower needs have been compacted.
"""

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from casty.raft.events import LoadChunk
from casty.raft.types import Entry, Index, Millis, ServerId, Snapshot

INFLIGHT_REMEMBERED = 256
"""Maximum number of unanswered requests tracked per follower. Responses to others acknowledge no entries."""


class Mode(Enum):
    PROBE = auto()
    REPLICATE = auto()
    SNAPSHOT = auto()


class InflightRequest(NamedTuple):
    """An in-flight AppendEntries request, carrying the entries from `prev` + 1 to `last`."""

    prev: Index
    last: Index
    size: int = 0
    """The wire size of the entries in bytes."""
    prev_was_acked: bool = False
    """Whether the follower had acknowledged `prev` before this was sent. If so, a conflict means data loss."""
    commit: Index = Index(0)
    """The leader's commit index in the request."""


class InflightWindow(dict[int, InflightRequest]):
    """The unanswered requests sent to one follower, keyed by sequence number, oldest first.

    `size` is the total size of their entries in bytes.
    """

    __slots__ = ("size",)

    def __init__(self) -> None:
        super().__init__()
        self.size = 0

    def add(self, seq: int, request: InflightRequest) -> None:
        """Track a request that is being sent.

        If the window is full, forget the oldest heartbeat. Entries may still be arriving over a slow link.
        """
        self[seq] = request
        self.size += request.size
        if len(self) > INFLIGHT_REMEMBERED:
            heartbeats = (old_seq for old_seq, old in self.items() if not old.size)
            self.remove(next(heartbeats, next(iter(self))))

    def remove(self, seq: int) -> None:
        """Stop tracking a request."""
        self.size -= self.pop(seq).size

    def remove_through(self, index: Index) -> None:
        """Drop the oldest requests whose entries are all at or before the acknowledged `index`."""
        while self:
            seq, request = next(iter(self.items()))
            if request.last > index:
                return
            self.remove(seq)

    def clear(self) -> None:
        """Drop all requests, so that their responses acknowledge no entries."""
        super().clear()
        self.size = 0


class LargeChunk(NamedTuple):
    """A snapshot chunk that may take so long to arrive that it delays heartbeats."""

    seq: int
    size: int


@dataclass(slots=True)
class Transfer:
    """A snapshot transfer to one follower.

    After a reconnection, the leader resumes the same snapshot even if it has taken a newer one.
    """

    snapshot: Snapshot
    offset: int | None = None
    """The offset that the follower needs next, or None until it has reported one."""
    seqs: set[int] = field(default_factory=set[int])
    """The sequence numbers of this transfer's requests. Responses to other requests are ignored."""
    sent_at: Millis | None = None
    """When the timeout of the chunk at `offset` began, or None if that chunk has not been sent yet."""
    large_chunk: LargeChunk | None = None
    """The chunk at `offset` while it may still be on its way, if it is large. Its timeout has not begun."""
    loading: LoadChunk | None = None
    """The chunk being read from storage."""


@dataclass(slots=True)
class Progress:
    """What a leader knows about one follower in the current term."""

    server: ServerId
    next: Index
    """The index of the next entry to send (nextIndex in Figure 2)."""
    contact: Millis
    """When the follower last responded. A leader needs recent responses from a majority (spec LEADER-4)."""
    last_advance: Millis
    """When the follower last connected, stored more entries or snapshot data, or was found to lack nothing."""
    is_connection_proven: bool = True
    """Whether the current connection is known to work. False from a reconnection until replication advances."""
    answered_seq: int = 0
    """The sequence number of the latest AppendEntries request that the follower responded to."""
    asked_at_seq: int = -1
    """The leader's sequence number when `request_heartbeats` last scheduled a heartbeat for this follower."""
    boot_id: bytes = b""
    """Identifies the follower process that these fields describe. Empty until it connects."""
    match: Index = Index(0)
    """The highest index known to be durable on the follower (matchIndex in Figure 2).

    Invariant: match < next.
    """
    acknowledged: Index = Index(0)
    """The highest `match` in this term, across restarts of the follower. Invariant: match <= acknowledged."""
    known_commit: Index = Index(0)
    """The highest index that the follower is known to consider committed."""
    sent: Index = Index(0)
    """The highest index ever sent to the follower. During probing, `next` may be lower."""
    is_leaving: bool = False
    """Whether the follower has received its own removal. If so, no entries after index `sent` are sent."""
    has_lost_data: bool = False
    """Whether the follower's current process is missing entries that it acknowledged (spec LEADER-10)."""
    mode: Mode = Mode.PROBE
    inflight: InflightWindow = field(default_factory=InflightWindow)
    probing: bool = False
    """Whether a probe is in flight. The next probe waits for its response or for the next heartbeat."""
    is_heartbeat_due: bool = False
    """Whether a heartbeat must be sent regardless of what is in flight."""
    is_urgent: bool = False
    """Whether the leader needs a prompt answer, for which a heartbeat may have to go out of band."""
    sent_commit: Index = Index(0)
    """The commit index in the latest request to the follower."""
    transfer: Transfer | None = None
    loaded: tuple[Entry, ...] = ()
    """The entries from `next` on, if they were read from the disk (see `casty.raft.old_entries`)."""

    def connect(self, boot_id: bytes, base_index: Index) -> None:
        """Start replicating over a new connection.

        If the follower has restarted, reset its match index. To detect data loss, the first probe then
        checks the last acknowledged entry, unless that entry precedes the leader's `base_index` (spec
        LEADER-10).
        """
        is_reconnection = bool(self.boot_id or self.acknowledged)
        self.is_connection_proven = not is_reconnection
        begin = Index(max(self.next, self.match + 1))
        if boot_id != self.boot_id:
            self.match = self.known_commit = Index(0)
            self.has_lost_data = False
            if 0 < self.acknowledged >= base_index:
                begin = Index(self.acknowledged + 1)
        self.boot_id = boot_id
        self.probe(begin)
        self.is_heartbeat_due = True

    def displace(self) -> None:
        """Reset the match index, because a server with different storage has connected under this node id."""
        self.boot_id = b""
        self.match = Index(0)
        self.transfer = None
        self.probe(self.next)

    def disconnect(self) -> None:
        """Treat in-flight requests as lost, and resume after the last entry known to match, if any."""
        self.probe(Index(self.match + 1) if self.match else self.next)

    def probe(self, next_index: Index) -> None:
        """Restart probing at `next_index`, and stop tracking earlier requests."""
        self.mode = Mode.PROBE
        self.next = next_index
        self.loaded = ()
        self.inflight.clear()
        self.probing = False

    def replicate(self, seq: int, request: InflightRequest) -> None:
        """Switch to pipelining after a successful probe. Drop other probes, which may have been lost."""
        self.mode = Mode.REPLICATE
        self.transfer = None
        self.next = max(self.next, Index(request.last + 1))
        self.inflight.clear()
        self.inflight.add(seq, request)
        self.probing = False
        self.is_heartbeat_due = True  # commit index updates were held back during probing

    def mark_data_lost(self) -> None:
        """Mark the follower as having lost data.

        The leader neither sends requests to this follower nor accepts its responses until the follower
        restarts.
        """
        self.has_lost_data = True
        self.match = Index(0)
        self.answered_seq = 0
        self.probe(Index(self.acknowledged + 1))

    def has_acknowledged(self, prev: Index) -> bool:
        """Return whether the follower has acknowledged index `prev` in this term."""
        return 0 < prev <= self.acknowledged

    def record_advance(self, now: Millis) -> None:
        """Record that the follower has stored more entries or snapshot data, or that it lacks nothing."""
        self.last_advance = now
        self.is_connection_proven = True

    def record_acknowledgment(self, index: Index) -> None:
        """Record that the follower has durably stored every entry up to `index`."""
        self.match = max(self.match, index)  # a delayed response may report less than a later one did
        self.acknowledged = max(self.acknowledged, index)
        if self.inflight:
            self.inflight.remove_through(index)

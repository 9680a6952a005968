"""What a leader knows about one follower: how far the logs match, and which requests are on their way.

The mode says how the leader sends. PROBE: one request at a time, to find the last entry that both logs have.
REPLICATE: entries, without waiting for answers. SNAPSHOT: the leader has discarded the entries that the
follower needs, and sends the snapshot in chunks.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from casty.raft.events import LoadChunk
from casty.raft.types import Entry, Index, Millis, ServerId, Snapshot

INFLIGHT_REMEMBERED = 256
"""Requests to a silent follower that are remembered. Answers to older ones are ignored."""


class Mode(Enum):
    PROBE = auto()
    REPLICATE = auto()
    SNAPSHOT = auto()


class InflightRequest(NamedTuple):
    """One AppendEntries on its way, with the entries after `prev` up to `last`."""

    prev: Index
    last: Index
    size: int = 0
    """Of its entries, in bytes on the wire."""
    is_sure: bool = False
    """The server had acknowledged `prev` before this left. It can refuse only if it has lost data."""
    commit: Index = Index(0)
    """The commit index that it carries."""


class InflightWindow(dict[int, InflightRequest]):
    """The requests to one follower without a final answer by seq, oldest first, and the bytes of their
    entries."""

    __slots__ = ("size",)

    def __init__(self) -> None:
        super().__init__()
        self.size = 0

    def add(self, seq: int, flight: InflightRequest) -> None:
        """Notes a request that leaves now."""
        self[seq] = flight
        self.size += flight.size
        if len(self) > INFLIGHT_REMEMBERED:
            self.remove(next(iter(self)))

    def remove(self, seq: int) -> None:
        """Forgets a request, because its final answer has come."""
        self.size -= self.pop(seq).size

    def acked(self, index: Index) -> None:
        """Forgets the oldest requests, as far as the follower now has all their entries."""
        while self:
            seq, flight = next(iter(self.items()))
            if flight.last > index:
                return
            self.remove(seq)

    def clear(self) -> None:
        """Forgets all requests; their answers will be ignored."""
        super().clear()
        self.size = 0


@dataclass(slots=True)
class Transfer:
    """A snapshot on its way to one follower.

    The leader continues with the same snapshot after a lost connection, even if it has a newer one.
    """

    snapshot: Snapshot
    offset: int | None = None
    """The next byte that the follower needs; None until it has said so."""
    seqs: set[int] = field(default_factory=set[int])
    """The requests of this transfer. Answers to others are ignored."""
    sent_at: Millis | None = None
    """When the chunk at `offset` was sent; None if it was not yet."""
    loading: LoadChunk | None = None
    """The chunk that the store is reading."""


@dataclass(slots=True)
class Progress:
    server: ServerId
    next: Index
    """The next entry to send."""
    contact: Millis
    """When it last answered: the leader needs recent answers of a majority (spec LEADER-4)."""
    answered: int = 0
    """The seq of the latest AppendEntries that it has answered."""
    asked_at_seq: int = -1
    """The last request before it was last asked whether this server still leads (see `answered_after`)."""
    connected_at: Millis = Millis(0)
    """When its latest connection began."""
    boot_id: bytes = b""
    """The boot that the other fields are about; empty before it has connected."""
    match: Index = Index(0)
    """The last entry that it has durably, as this leader's log has it. Invariant: match < next."""
    acknowledged: Index = Index(0)
    """The highest `match` in this term, over all boots of the server. Invariant: match <= acknowledged."""
    told: Index = Index(0)
    """It knows that the log is committed up to here."""
    sent: Index = Index(0)
    """The last entry that was ever sent to it. While it is probed, `next` may lie before that."""
    is_leaving: bool = False
    """The server was removed and has the entry that says so. It gets only what was sent to it before."""
    has_lost_data: bool = False
    """This boot of the server does not have what the server acknowledged (spec LEADER-10)."""
    mode: Mode = Mode.PROBE
    inflight: InflightWindow = field(default_factory=InflightWindow)
    probing: bool = False
    """A probe is on its way. The next one waits for its answer or for the next heartbeat."""
    due: bool = False
    """A heartbeat must be sent, whatever else is on its way."""
    sent_commit: Index = Index(0)
    """The commit index in the last request to it."""
    transfer: Transfer | None = None
    loaded: tuple[Entry, ...] = ()
    """The entries from `next` on, if they were read from the disk (see `casty.raft.old_entries`)."""

    def connect(self, boot_id: bytes, base_index: Index, now: Millis) -> None:
        """Begins to send on a new connection.

        A new boot knows nothing of what was sent before. It is first asked for what the member has
        acknowledged, if the leader's log, which begins after `base_index`, still has it (spec LEADER-10).
        """
        begin = Index(max(self.next, self.match + 1))
        if boot_id != self.boot_id:
            self.match = self.told = Index(0)
            self.has_lost_data = False
            if 0 < self.acknowledged >= base_index:
                begin = Index(self.acknowledged + 1)
        self.boot_id, self.connected_at = boot_id, now
        self.probe(begin)
        self.due = True

    def displace(self) -> None:
        """Another store has connected with this node id: this server must acknowledge everything again."""
        self.boot_id, self.match, self.transfer = b"", Index(0), None
        self.probe(self.next)

    def disconnect(self) -> None:
        """Requests on their way are lost: continues after the last entry that is known to match, if any."""
        self.probe(Index(self.match + 1) if self.match else self.next)

    def probe(self, next_index: Index) -> None:
        """Searches again for the last common entry, before `next_index`; ignores answers to old requests."""
        self.mode = Mode.PROBE
        self.next = next_index
        self.loaded = ()
        self.inflight.clear()
        self.probing = False

    def replicate(self, seq: int, flight: InflightRequest) -> None:
        """A probe was answered: sends entries without waiting. Forgets other probes, which may be lost."""
        self.mode = Mode.REPLICATE
        self.transfer = None
        self.next = max(self.next, Index(flight.last + 1))
        self.inflight.clear()
        self.inflight.add(seq, flight)
        self.probing = False
        self.due = True  # it was not told the commit index while it was probed

    def lose(self) -> None:
        """It does not have what it acknowledged: sends nothing more to this boot, and ignores its answers."""
        self.has_lost_data = True
        self.match, self.answered = Index(0), 0
        self.probe(Index(self.acknowledged + 1))

    def has(self, prev: Index) -> bool:
        """Whether this server has acknowledged the entry `prev` in this term."""
        return 0 < prev <= self.acknowledged

    def acked(self, index: Index) -> None:
        """Notes that the follower has everything up to `index`, durably."""
        self.match = max(self.match, index)
        self.acknowledged = max(self.acknowledged, index)
        if self.inflight:
            self.inflight.acked(index)

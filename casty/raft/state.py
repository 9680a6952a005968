"""The state of one server: that of the paper's Figure 2, and what our additions need."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

from casty.raft.configuration import Configurations
from casty.raft.durable import Durable
from casty.raft.events import Outgoing, Ready, Role
from casty.raft.log import Log
from casty.raft.messages import AppendEntriesResponse, Message, Refusal, Request, Response
from casty.raft.notices import Notice, RequestRefused
from casty.raft.options import Options
from casty.raft.progress import Progress
from casty.raft.quorum import Quorum
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Index,
    Members,
    Millis,
    ServerId,
    Snapshot,
    SnapshotChunk,
    Term,
)

if TYPE_CHECKING:
    from random import Random


@dataclass(slots=True)
class VoteRound:
    """One round of asking for votes, or for pre-votes."""

    pre: bool
    seq: int
    quorum: Quorum
    granted: set[ServerId] = field(default_factory=set["ServerId"])

    @property
    def won(self) -> bool:
        return self.quorum.reached(self.granted)


class Round(NamedTuple):
    """A newcomer gets the entries that the log had when the round began (thesis §4.2.1)."""

    begin: Millis
    end: Index


@dataclass(slots=True)
class Change:
    """A change of members that this leader runs."""

    key: object
    """None if this leader decided it."""
    voters: Members
    learners: Members
    deadline: Millis
    """When it is undone, unless the newcomers have caught up."""
    rounds: dict[ServerId, Round] = field(default_factory=dict["ServerId", Round])
    """The latest round of each newcomer that has not caught up."""
    asked_at_seq: int | None = None
    """The last request before all followers were asked whether they are alive. None until the newcomers have
    caught up."""


@dataclass(slots=True)
class LeadershipTransfer:
    """The leader accepts no commands meanwhile, so that the other server can catch up."""

    key: object
    """None if this leader decided it, because it no longer votes."""
    to: ServerId
    deadline: Millis
    """When this server leads again."""
    asked: bool = False
    """The other server has the whole log, and was asked to campaign."""


class ReadRound(NamedTuple):
    """Reads that wait for a quorum's answers (see `casty.raft.read_index`)."""

    keys: tuple[object, ...]
    commit_index: Index
    """When the round began."""
    asked_at_seq: int
    """The last request before the round. Only answers to later ones count."""


@dataclass(slots=True)
class Leadership:
    """The state of a leader: made when it wins the election, dropped when it steps down."""

    term: Term
    quorum: Quorum
    progress: dict[ServerId, Progress]
    """Of each server that gets the log (spec MEMBERS-6)."""
    heartbeat_deadline: Millis
    announce_at: Millis | None = field(default=None, kw_only=True)
    """From then on, requests are sent only to tell the commit index. None if all followers know it, or if that
    time has come."""
    busy_until: Millis = field(default=Millis(-1), kw_only=True)
    """A commit until then follows the last one closely (see `BUSY_FACTOR`)."""
    first_index: Index
    """The first entry of its term."""
    is_steady: bool = True
    """This server votes, and the configuration in force asks for no further step of a change."""
    overtaken_index: Index = Index(0)
    overtaken_at: Millis | None = None
    """Since when a majority of the others has `overtaken_index` on disk, and this server has not."""
    change: Change | None = None
    """The change of members that this leader runs."""
    transfer: LeadershipTransfer | None = None
    """It hands its leadership over."""
    dismissed: dict[ServerId, bytes] = field(default_factory=dict["ServerId", bytes])
    """The boots of removed servers that know that they were removed (spec MEMBERS-6)."""
    reads: list[object] = field(default_factory=list[object])
    """The keys of the reads that wait for the next round."""
    read_round: ReadRound | None = None


@dataclass(slots=True)
class Incoming:
    """A snapshot that arrives in chunks, in the order of their offsets. The store has their data."""

    snapshot: Snapshot
    """As the leader has announced it."""
    size: int = 0
    """The bytes that have arrived, and so the next offset."""
    checksum: int = 0
    """CRC-32 of these bytes. It is computed with each chunk, so that the data is not read again."""

    @property
    def is_whole(self) -> bool:
        """Whether size and checksum are those that the leader announced."""
        return (self.size, self.checksum) == (self.snapshot.size, self.snapshot.checksum)

    def add(self, data: bytes) -> None:
        self.size += len(data)
        self.checksum = crc32(data, self.checksum)


@dataclass(slots=True)
class Barrier:
    """What one caller at a barrier still waits for (see `casty.raft.barrier`)."""

    vias: set[Hashable] = field(default_factory=set["Hashable"])
    """The connections on which all requests were sent after the call."""
    told: tuple[Index, Term] | None = None
    """The leader's commit index and its term, from the first such request."""


@dataclass(slots=True)
class State:
    me: ServerId
    options: Options
    random: Random
    now: Millis

    # Durable (Figure 2: persistent state on all servers). `disk` knows how far that is true.
    hard: HardState
    log: Log
    snapshot: Snapshot | None
    configurations: Configurations | None
    """Those in the log and the snapshot; None before one of them has arrived."""
    disk: Durable

    # Volatile state on all servers. Invariant: delivered_index <= commit_index <= last index.
    commit_index: Index = Index(0)
    delivered_index: Index = Index(0)
    """The last index that was given to the application."""
    restoring: Snapshot | None = None
    """A snapshot that the application must restore as soon as it is durable."""
    role: Role = Role.FOLLOWER
    leader: ServerId | None = None
    """The leader of the current term, once known; kept until the term ends (spec VOTE-5, APPEND-10)."""
    leader_contact: Millis | None = None
    leader_commit: Index = Index(0)
    """The highest commit index that a leader has told this server; it may lie above its own."""
    election_deadline: Millis | None = None
    """None for servers that cannot campaign, and for leaders."""
    seq: int = 0
    vote_round: VoteRound | None = None
    leadership: Leadership | None = None
    incoming: Incoming | None = None
    reported: Configuration | None = None
    """The last committed configuration that the log file has."""
    proposals: dict[Index, object] = field(default_factory=dict[Index, object])
    """Proposals of this server, by index, until their entries are given to the application."""
    loading: set[Index] = field(default_factory=set[Index])
    """The first indexes of the entries that the store is reading."""
    barriers: dict[Hashable, Barrier] = field(default_factory=dict["Hashable", "Barrier"])
    """The callers that wait for what was committed when they called, by key."""

    # What the connections know about other servers.
    discovered: frozenset[ServerId] = frozenset()
    clusters: dict[ServerId, ClusterId] = field(default_factory=dict["ServerId", "ClusterId"])
    """The clusters that those of `discovered` have announced to belong to."""
    connected: dict[ServerId, bytes] = field(default_factory=dict["ServerId", bytes])
    """The boots of the servers that requests can reach; at most one server of each node id."""

    out: Ready = field(default_factory=Ready)
    """What `Raft.ready` returns next."""
    gated: list[Outgoing] = field(default_factory=list[Outgoing])
    """Messages that wait until all that has changed before they leave is durable."""

    @property
    def term(self) -> Term:
        return self.hard.term

    @property
    def configuration(self) -> Configuration | None:
        """The configuration in force, committed or not; None without a log."""
        return self.configurations.in_force if self.configurations is not None else None

    @property
    def snapshot_index(self) -> Index:
        """Where the snapshot ends; 0 without one. The log in memory may begin earlier, never later."""
        return self.snapshot.last_included_index if self.snapshot is not None else Index(0)

    def set_hard(self, term: Term, voted_for: ServerId | None, lock: Members | None = None) -> None:
        """Changes term, vote and lock together, in one write. A list that is locked stays."""
        before = self.hard.lock
        self.hard = HardState(term, voted_for, before if before or lock is None else lock)
        self.disk.hard_state_changed(self.hard)

    def append(self, kind: EntryKind, data: bytes) -> Index:
        """Adds an entry to a leader's log and returns its index. The next requests carry it."""
        index = self.log.append(Entry(self.hard.term, kind, data))
        if self.disk.dirty_from is None:  # else the next write includes the entry already
            self.disk.log_changed_from(index)
        return index

    def drop_incoming(self) -> None:
        """Discards the parts of a snapshot that is not needed, or is damaged."""
        if self.incoming is not None:
            self.disk.chunk_arrived(SnapshotChunk(self.incoming.snapshot, 0, b""))
            self.incoming = None

    def next_seq(self) -> int:
        self.seq += 1
        return self.seq

    def send(self, to: ServerId, message: Request) -> None:
        """Sends a request that needs no durable write except that of its term (spec PERSIST-3)."""
        messages = self.out.messages if message.term <= self.disk.hard.term else self.gated
        messages.append(Outgoing(to, message))

    def send_gated(self, to: ServerId, message: Message, via: object = None) -> None:
        """Sends a request or response as soon as everything that has changed is durable (spec PERSIST-2)."""
        self.gated.append(Outgoing(to, message, via))

    def retract(self, first: Index) -> None:
        """Shortens acknowledgements that have not left yet, because the entries from `first` on are removed.

        Such an entry may never have been written, and only durable entries may be acknowledged (spec APPEND-7).
        """
        before = Index(first - 1)
        self.gated = [_for_at_most(before, outgoing) for outgoing in self.gated]
        self.disk.gate = deque((token, _for_at_most(before, outgoing)) for token, outgoing in self.disk.gate)

    def send_at_once(self, to: ServerId, message: Response, via: object) -> None:
        """Sends a response that contains only what is durable already (spec APPEND-8, TERM-4)."""
        assert message.term <= self.disk.term, f"{message} says more than the disk: term {self.disk.term}"
        self.out.messages.append(Outgoing(to, message, via))

    def refuse(self, to: ServerId, via: object, code: str, rule: str, text: str) -> None:
        """Tells the sender of a request which rule it broke, and reports that for our log (spec ERROR-1)."""
        refusal = Refusal(code, rule, text)
        self.out.messages.append(Outgoing(to, refusal, via))
        self.notice(RequestRefused(to, refusal))

    def notice(self, notice: Notice) -> None:
        """Reports something for the log."""
        self.out.notices.append(notice)


def _for_at_most(index: Index, outgoing: Outgoing) -> Outgoing:
    message = outgoing.message
    if isinstance(message, AppendEntriesResponse) and message.match_index > index:
        return outgoing._replace(message=message._replace(match_index=index))
    return outgoing

"""Write sequences for the storage tests, and a simple model that computes the expected state."""

from dataclasses import dataclass, field
from random import Random

from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Index,
    LogBase,
    NodeId,
    PeerRevision,
    Recovered,
    ServerId,
    Snapshot,
    SnapshotChunk,
    StoreId,
    Term,
    Write,
    base_after,
)
from tests.support.snapshots import DATA, with_data

ME = NodeId("node-1")
SERVERS = tuple(ServerId(NodeId(f"node-{n}"), StoreId(bytes([n]) * 16)) for n in (1, 2, 3))
ORIGIN = SERVERS[:2]
CONFIGURATION = Configuration(ClusterId(b"c" * 16), SERVERS, ORIGIN, SERVERS[1:], SERVERS[2:])


PEER_REVISIONS = tuple(PeerRevision(server, 1, b"b" * 16, (b"r" * 16,) * 30) for server in SERVERS)
"""Peer revisions that take more than a kilobyte on disk."""


def command(data: bytes = b"x", term: int = 1) -> Entry:
    return Entry(Term(term), EntryKind.COMMAND, data)


def commands(count: int, size: int = 100, term: int = 1) -> tuple[Entry, ...]:
    return tuple(command(bytes([n % 251 + 1]) * size, term) for n in range(count))


def hard_state(term: int, voted_for: ServerId | None = None) -> Write:
    return Write(0, hard_state=HardState(Term(term), voted_for))


def append(first_index: int, *entries: Entry) -> Write:
    return Write(0, first_index=Index(first_index), entries=entries)


def snapshot(index: int, data: bytes = b"state", term: int = 1) -> Snapshot:
    return with_data(Snapshot(Index(index), Term(term), ORIGIN, CONFIGURATION), data)


def chunks_of(snapshot: Snapshot, *, chunk_bytes: int = 1 << 20) -> tuple[SnapshotChunk, ...]:
    """Split a snapshot's data into the chunks that a leader would send."""
    data = DATA[snapshot]
    starts = range(0, max(1, len(data)), chunk_bytes)
    return tuple(SnapshotChunk(snapshot, start, data[start : start + chunk_bytes]) for start in starts)


def compact(index: int, data: bytes = b"state", term: int = 1, *, base: int | None = None) -> Write:
    """Return a write that installs a leader's snapshot at `index` and drops the log up to there, or
    to `base`.
    """
    kept = None if base is None else LogBase(Index(base), Term(1))
    taken = snapshot(index, data, term)
    return Write(0, snapshot=taken, base=kept, chunks=chunks_of(taken))


@dataclass
class StorageModel:
    """A naive in-memory model of what the storage should contain after a sequence of writes."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot | None = None
    log: dict[int, Entry] = field(default_factory=dict[int, Entry])
    base: LogBase = LogBase()
    peers: tuple[PeerRevision, ...] = ()

    @property
    def is_fresh(self) -> bool:
        """Whether there is no vote, lock or log yet, in which case the next start generates a new
        storage id.
        """
        return self.hard_state.voted_for is None and self.hard_state.lock is None and not self.last_index

    @property
    def covered(self) -> int:
        return self.snapshot.last_included_index if self.snapshot is not None else 0

    @property
    def last_index(self) -> int:
        return max(self.log, default=self.covered)

    def add(self, write: Write) -> None:
        if write.peers is not None:
            self.peers = write.peers
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.snapshot is not None:
            self.snapshot = write.snapshot
            self.base = write.base or base_after(write.snapshot)
            self.log = {index: entry for index, entry in self.log.items() if index > self.base.index}
        if write.first_index is not None:
            first = write.first_index
            self.log = {index: entry for index, entry in self.log.items() if index < first}
            self.log.update(enumerate(write.entries, first))

    def recovered(self, store_id: StoreId) -> Recovered:
        entries = tuple(self.log[index] for index in range(self.base.index + 1, self.last_index + 1))
        kept_from = self.base if self.base.index < self.covered else None
        return Recovered(store_id, self.hard_state, self.snapshot, entries, kept_from, self.peers)


def model_after(*writes: Write) -> StorageModel:
    total = StorageModel()
    for write in writes:
        total.add(write)
    return total


def next_write(random: Random, model: StorageModel) -> Write:
    """Return a random write that is valid in the state `model`, with any combination of changes."""
    write = _next_change(random, model)._replace(peers=_peers(random) if random.random() < 0.2 else None)
    if write.snapshot is None:
        return write
    return write._replace(chunks=chunks_of(write.snapshot, chunk_bytes=random.choice((500, 5000))))


def _next_change(random: Random, model: StorageModel) -> Write:
    state = _hard_state(random) if random.random() < 0.3 else None
    taken = _snapshot(random, model) if random.random() < 0.15 else None
    first = (taken.last_included_index if taken is not None else model.covered) + 1
    last = max(model.last_index, first - 1)
    base = _base(random, model, taken) if taken is not None and random.random() < 0.5 else None
    match random.choice(("none", "append", "append", "append", "rewrite", "truncate")):
        case "append":
            return Write(0, state, taken, Index(last + 1), _entries(random, random.randint(1, 6)), base)
        case "rewrite":
            return Write(0, state, taken, Index(random.randint(first, last + 1)), _entries(random, 2), base)
        case "truncate":
            return Write(0, state, taken, Index(random.randint(first, last + 1)), base=base)
        case _:
            return Write(0, state, taken, base=base)


def _base(random: Random, model: StorageModel, taken: Snapshot) -> LogBase | None:
    """Choose a random log base to keep with a new snapshot, or None if the log ends before the snapshot."""
    end = taken.last_included_index
    if end > model.last_index:
        return None
    index = random.randint(model.base.index, end)
    return model.base if index == model.base.index else LogBase(Index(index), Term(random.randrange(9)))


def _hard_state(random: Random) -> HardState:
    voted_for = random.choice((None, *SERVERS))
    return HardState(Term(random.randrange(2**40)), voted_for, random.choice((None, SERVERS)))


def _peers(random: Random) -> tuple[PeerRevision, ...]:
    chosen = random.sample(SERVERS, random.randint(0, len(SERVERS)))
    return tuple(PeerRevision(server, random.randrange(2**63), random.randbytes(16)) for server in chosen)


def _snapshot(random: Random, model: StorageModel) -> Snapshot:
    index = random.randint(model.covered + 1, model.last_index + 5)
    return snapshot(index, random.randbytes(random.choice((0, 1, 600, 3000))), random.randrange(9))


def _entries(random: Random, count: int) -> tuple[Entry, ...]:
    return tuple(
        Entry(Term(random.randrange(9)), random.choice(list(EntryKind)), _data(random)) for _ in range(count)
    )


def _data(random: Random) -> bytes:
    """Return random entry data. It is often all zeros, because that is what a lost sector looks like."""
    size = random.choice((0, 1, 15, 16, 17, 100, 500, 1500))
    return bytes(size) if random.random() < 0.3 else random.randbytes(size)

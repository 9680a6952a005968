"""Track which state is durable, which is being written, and which messages are waiting for a write.

A change starts out dirty, becomes part of a numbered write, and finally becomes durable. The core cannot wait
for a disk, so it makes messages wait instead: one that is passed to `State.send_when_durable` is held until
every change made before it is durable (spec PERSIST-2).
"""

from collections import deque
from dataclasses import dataclass, field

from casty.raft.events import Outgoing
from casty.raft.log import Log
from casty.raft.types import HardState, Index, LogBase, Millis, Snapshot, SnapshotChunk, Term, Write


@dataclass(slots=True)
class _Pending:
    """A write in progress, and the state that will be durable when it completes."""

    token: int
    last_index: Index
    hard: HardState
    since: Millis


@dataclass(slots=True)
class Durable:
    index: Index
    """The last index up to which the log on disk matches the log in memory."""
    hard: HardState
    """The term, vote and formation lock on disk."""
    written_index: Index
    """The last index that is durable or being written."""
    token: int = 0
    dirty_hard: HardState | None = None
    dirty_snapshot: Snapshot | None = None
    kept: tuple[Snapshot, ...] = ()
    """Older snapshots whose data is needed after `dirty_snapshot` is written."""
    dirty_chunks: list[SnapshotChunk] = field(default_factory=list["SnapshotChunk"])
    dirty_from: Index | None = None
    """The first changed index that has not been submitted in a write."""
    pending: deque[_Pending] = field(default_factory=deque[_Pending])
    held: deque[tuple[int, Outgoing]] = field(default_factory=deque["tuple[int, Outgoing]"])
    """The held messages, oldest first, each with the token of the last write that it waits for."""

    @property
    def term(self) -> Term:
        """The latest Raft term that has been durably written to disk."""
        return self.hard.term

    @property
    def idle(self) -> bool:
        """Whether all changes to the Raft state have been durably written."""
        return not self.pending and not self.is_dirty

    @property
    def is_dirty(self) -> bool:
        """Whether there are changes that have not been submitted to storage yet."""
        return (
            self.dirty_from is not None
            or self.dirty_hard is not None
            or self.dirty_snapshot is not None
            or bool(self.dirty_chunks)
        )

    def queue_hard_state(self, hard: HardState) -> None:
        self.dirty_hard = hard

    def queue_log_from(self, first: Index) -> None:
        """Mark the log dirty from index `first` on. The old entries there no longer count as durable."""
        self.dirty_from = first if self.dirty_from is None else min(self.dirty_from, first)
        before = Index(first - 1)
        self.index = min(self.index, before)
        # Writes in progress still carry the old entries. When one completes, it must not make their
        # replacements count as durable, or those could be acknowledged and then lost in a crash.
        for write in reversed(self.pending):  # `last_index` never decreases along the queue
            if write.last_index <= before:
                break
            write.last_index = before

    def queue_snapshot(self, snapshot: Snapshot, kept: tuple[Snapshot, ...] = ()) -> None:
        """Queue a snapshot that covers a prefix of the existing log."""
        self.dirty_snapshot = snapshot
        self.kept = kept

    def queue_log_replacement(self, snapshot: Snapshot) -> None:
        """Queue a snapshot that replaces the whole log. No entry counts as durable until it is written."""
        self.queue_log_from(Index(1))
        self.dirty_from = Index(snapshot.last_included_index + 1)
        self.dirty_snapshot = snapshot
        self.kept = ()

    def queue_chunk(self, chunk: SnapshotChunk) -> None:
        """Queue a received snapshot chunk for writing. The leader sends no more until it is written."""
        self.dirty_chunks.append(chunk)

    def has_stalled(self, now: Millis, millis: int) -> bool:
        """Return whether the oldest pending write has taken at least `millis` milliseconds."""
        return bool(self.pending) and now - self.pending[0].since >= millis

    def take_write(self, log: Log, now: Millis) -> Write:
        """Collect all dirty changes into one write, and mark it as pending."""
        self.token += 1
        first = self.dirty_from
        entries = log.between(first, log.last_index) if first is not None else ()
        if first is not None:
            self.written_index = log.last_index
        base = None if self.dirty_snapshot is None else LogBase(log.base_index, log.base_term)
        write = Write(self.token, self.dirty_hard, self.dirty_snapshot, first, entries, base)
        if self.dirty_chunks or self.kept:
            write = write._replace(chunks=tuple(self.dirty_chunks), kept=self.kept)
            self.dirty_chunks = []
            self.kept = ()
        hard = self.dirty_hard if self.dirty_hard is not None else self._latest_submitted_hard()
        self.pending.append(_Pending(self.token, self.written_index, hard, now))
        self.dirty_hard = self.dirty_snapshot = self.dirty_from = None
        return write

    def on_persisted(self, token: int) -> None:
        """Record that all writes up to and including `token` are durable."""
        while self.pending and self.pending[0].token <= token:
            write = self.pending.popleft()
            self.index = max(self.index, write.last_index)
            self.hard = write.hard

    def hold(self, messages: list[Outgoing]) -> None:
        """Hold messages until all writes submitted so far are durable."""
        self.held.extend([(self.token, message) for message in messages])

    def release(self) -> list[Outgoing]:
        """Remove and return the held messages that no longer have to wait for a write, oldest first."""
        oldest = self.pending[0].token if self.pending else self.token + 1
        out: list[Outgoing] = []
        while self.held and self.held[0][0] < oldest:
            out.append(self.held.popleft()[1])
        return out

    def _latest_submitted_hard(self) -> HardState:
        return self.pending[-1].hard if self.pending else self.hard

"""The state of the disk: what is durable, what is being written, and which messages wait for that.

Each change is first dirty, then part of a numbered write, then durable. A gated message waits until all changes
that were made before it are durable (spec PERSIST-2).
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from casty.raft.events import Outgoing
from casty.raft.log import Log
from casty.raft.types import HardState, Index, LogBase, Millis, Snapshot, SnapshotChunk, Term, Write


@dataclass(slots=True)
class _Pending:
    """A write that is not durable yet, with the values that are durable once it is."""

    token: int
    last_index: Index
    hard: HardState
    since: Millis


@dataclass(slots=True)
class Durable:
    index: Index
    """Up to here, the log on the disk equals the log in memory."""
    hard: HardState
    """Term, vote and lock on the disk."""
    written_index: Index
    """The last index that is durable or being written."""
    token: int = 0
    dirty_hard: HardState | None = None
    dirty_snapshot: Snapshot | None = None
    kept: tuple[Snapshot, ...] = ()
    """Older snapshots whose data is needed after `dirty_snapshot` is written."""
    dirty_chunks: list[SnapshotChunk] = field(default_factory=list["SnapshotChunk"])
    dirty_from: Index | None = None
    """The first index that has not been given to the disk."""
    pending: deque[_Pending] = field(default_factory=deque[_Pending])
    gate: deque[tuple[int, Outgoing]] = field(default_factory=deque["tuple[int, Outgoing]"])

    @property
    def term(self) -> Term:
        """The current term on the disk."""
        return self.hard.term

    @property
    def idle(self) -> bool:
        """Whether everything is durable."""
        return not self.pending and not self.is_dirty

    @property
    def is_dirty(self) -> bool:
        """Whether something has changed that was not given to the disk."""
        return (
            self.dirty_from is not None
            or self.dirty_hard is not None
            or self.dirty_snapshot is not None
            or bool(self.dirty_chunks)
        )

    def hard_state_changed(self, hard: HardState) -> None:
        self.dirty_hard = hard

    def log_changed_from(self, first: Index) -> None:
        """Notes that the log has changed from `first` on: the old entries there no longer count as durable."""
        self.dirty_from = first if self.dirty_from is None else min(self.dirty_from, first)
        before = Index(first - 1)
        self.index = min(self.index, before)
        for write in reversed(self.pending):  # their last indexes never fall
            if write.last_index <= before:
                break
            write.last_index = before

    def snapshot_changed(self, snapshot: Snapshot, kept: tuple[Snapshot, ...] = ()) -> None:
        """Notes a snapshot that covers entries of the log, which stays as it was."""
        self.dirty_snapshot, self.kept = snapshot, kept

    def log_replaced_by(self, snapshot: Snapshot) -> None:
        """Notes a snapshot that replaces the whole log. Nothing counts as durable until the snapshot is."""
        self.log_changed_from(Index(1))
        self.dirty_from = Index(snapshot.last_included_index + 1)
        self.dirty_snapshot, self.kept = snapshot, ()

    def chunk_arrived(self, chunk: SnapshotChunk) -> None:
        """Notes a part of a snapshot that the store must have before the leader sends the next one."""
        self.dirty_chunks.append(chunk)

    def has_stalled(self, now: Millis, millis: int) -> bool:
        """Whether the oldest write has taken so long already."""
        return bool(self.pending) and now - self.pending[0].since >= millis

    def take_write(self, log: Log, now: Millis) -> Write:
        """One write with all dirty changes."""
        self.token += 1
        first = self.dirty_from
        entries = log.between(first, log.last_index) if first is not None else ()
        if first is not None:
            self.written_index = log.last_index
        base = None if self.dirty_snapshot is None else LogBase(log.base_index, log.base_term)
        write = Write(self.token, self.dirty_hard, self.dirty_snapshot, first, entries, base)
        if self.dirty_chunks or self.kept:
            write = write._replace(chunks=tuple(self.dirty_chunks), kept=self.kept)
            self.dirty_chunks, self.kept = [], ()
        hard = self.dirty_hard if self.dirty_hard is not None else self._hard_under_way()
        self.pending.append(_Pending(self.token, self.written_index, hard, now))
        self.dirty_hard = self.dirty_snapshot = self.dirty_from = None
        return write

    def persisted(self, token: int) -> None:
        """All writes up to `token` are durable."""
        while self.pending and self.pending[0].token <= token:
            write = self.pending.popleft()
            self.index = max(self.index, write.last_index)
            self.hard = write.hard

    def hold(self, messages: list[Outgoing]) -> None:
        """Holds messages back until all writes so far are durable."""
        self.gate.extend([(self.token, message) for message in messages])

    def released(self) -> list[Outgoing]:
        """Removes and returns the messages whose writes are durable, oldest first."""
        oldest = self.pending[0].token if self.pending else self.token + 1
        out: list[Outgoing] = []
        while self.gate and self.gate[0][0] < oldest:
            out.append(self.gate.popleft()[1])
        return out

    def _hard_under_way(self) -> HardState:
        return self.pending[-1].hard if self.pending else self.hard

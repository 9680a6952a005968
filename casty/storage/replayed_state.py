"""The in-memory state that results from applying a sequence of storage writes. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from casty.raft.log import UNLIMITED, Log
from casty.raft.types import (
    Boot,
    Entry,
    EntryKind,
    HardState,
    Index,
    LogBase,
    OlderEntries,
    PeerRevision,
    Snapshot,
    Term,
    Write,
)

BOOTS_MAX = 32
"""Maximum number of process starts recorded in a data directory (spec limit boots_max)."""


class Change(NamedTuple):
    """The part of a `Write` that is recorded in the log."""

    hard_state: HardState | None
    snapshot: Snapshot | None
    first_index: Index | None
    entries: Sequence[Entry]
    base: LogBase | None = None
    peers: Sequence[PeerRevision] | None = None
    boot_id: bytes | None = None
    """Set in the record that marks a process start, in which all other fields are empty."""


def change_of(write: Write) -> Change:
    return Change(write.hard_state, write.snapshot, write.first_index, write.entries, write.base, write.peers)


NO_CHANGE: Final = Change(None, None, None, ())
"""The change for a write that carries only snapshot chunks. It is not recorded in the log."""


@dataclass(slots=True)
class Metadata:
    """The state after all writes so far, without the log entries. Its size does not depend on the log."""

    hard_state: HardState = field(default_factory=HardState)
    snapshot: Snapshot | None = None
    base: LogBase = LogBase()
    """The last entry that was discarded. Invariant: not after the snapshot's last included entry."""
    last_index: Index = Index(0)
    """The index of the last log entry. Invariant: not less than the snapshot's last included index."""
    peers: tuple[PeerRevision, ...] = ()
    revision: int = 0
    """The storage revision: the number of change records ever written, including one per start."""
    boots: tuple[Boot, ...] = ()
    """The most recent server runs that used this data directory, newest first."""

    @property
    def is_fresh(self) -> bool:
        """Whether the server has never voted, committed to a member list or stored an entry (spec FORM-2)."""
        return (self.hard_state.voted_for, self.hard_state.lock, self.last_index) == (None, None, 0)

    @property
    def first_index(self) -> Index:
        """The index of the first log entry; `last_index` + 1 if the log is empty."""
        return Index(self.base.index + 1)

    @property
    def kept_from(self) -> LogBase | None:
        """The position of the last discarded entry if the log overlaps the snapshot, otherwise None."""
        return self.base if self.base.index < self.covered_index else None

    @property
    def covered_index(self) -> Index:
        """The last index that the snapshot covers. Entries up to it are committed and cannot change."""
        return self.snapshot.last_included_index if self.snapshot is not None else Index(0)

    def has(self, index: Index) -> bool:
        """Return whether the log contains an entry at `index`."""
        return self.base.index < index <= self.last_index

    def apply(self, change: Change) -> None:
        """Apply a change. If it is inconsistent with the state, raise ValueError and change nothing."""
        hard_state, snapshot, first_index, entries, base, peers, boot_id = change
        if snapshot is not None and base is None:
            base = LogBase(snapshot.last_included_index, snapshot.last_included_term)
        self._check(snapshot, first_index, entries, base)
        if hard_state is not None:
            self.hard_state = hard_state
        if snapshot is not None and base is not None:
            self.snapshot = snapshot
            self.base = base
            self.last_index = max(self.last_index, snapshot.last_included_index)
        if first_index is not None:
            self.last_index = Index(first_index + len(entries) - 1)
        if peers is not None:
            self.peers = tuple(peers)
        if boot_id is not None:
            self.boots = (Boot(boot_id, self.revision + 1), *self.boots)[:BOOTS_MAX]

    def copy(self) -> Metadata:
        return Metadata(
            self.hard_state, self.snapshot, self.base, self.last_index, self.peers, self.revision, self.boots
        )  # `dataclasses.replace` takes ten times as long

    def _check(
        self,
        snapshot: Snapshot | None,
        first_index: Index | None,
        entries: Sequence[Entry],
        base: LogBase | None,
    ) -> None:
        covered = self.covered_index
        last = self.last_index
        if snapshot is not None and base is not None:
            end = snapshot.last_included_index
            if end < covered:
                raise ValueError(f"the snapshot ends at entry {end}; expected entry {covered} or later")
            if not self.base.index <= base.index <= end:
                raise ValueError(
                    f"the log was discarded up to entry {base.index}; expected an index from "
                    f"{self.base.index} to {end}"
                )
            if base.index < end > last:
                raise ValueError(
                    f"the retained log starts at entry {base.index + 1} and ends at entry {last}, "
                    "before the snapshot's last entry"
                )
            covered = end
            last = max(last, end)
        elif base is not None:
            raise ValueError(f"the log was discarded up to entry {base.index} without a snapshot")
        if first_index is None and entries:
            raise ValueError(f"the change record has {len(entries)} entries without a first_index")
        if first_index is not None and not covered < first_index <= last + 1:
            raise ValueError(
                f"the new entries start at index {first_index}; expected a first index from "
                f"{covered + 1} to {last + 1}"
            )


class ReplayedState:
    """The metadata and log entries replayed so far, excluding entries of segments that were deleted."""

    def __init__(self, metadata: Metadata, log_bytes_max: int = UNLIMITED) -> None:
        """Start from `metadata`, keeping about the last `log_bytes_max` bytes of entries in memory."""
        self.metadata = metadata
        self.log = Log(base_index=metadata.last_index, memory_bytes_max=log_bytes_max)
        """The log replayed so far. It always ends at `metadata.last_index`."""
        self._members: dict[Index, Entry] = {}
        """The membership change entries, by index."""

    @property
    def seen_from(self) -> Index:
        """The index of the first entry that was read."""
        return Index(self.log.base_index + 1)

    @property
    def older(self) -> OlderEntries | None:
        """A summary of the entries that were evicted from memory, or None if none were."""
        older = self.log.older
        covered = self.metadata.covered_index
        if older is None:
            return None
        members = ((index, self._members[index]) for index in sorted(self._members))
        return older._replace(members=tuple(each for each in members if covered < each[0] <= older.last_index))

    def apply(self, change: Change) -> None:
        """Apply a change. If it is inconsistent with the state, raise ValueError and change nothing."""
        self.metadata.apply(change)
        log = self.log
        base = self.metadata.base
        if change.snapshot is not None and base.index > log.last_index:
            log.restart(base.index, base.term)
        elif change.snapshot is not None and base.index > log.base_index:
            log.compact(base.index)
        if change.first_index is None:
            return
        if change.first_index <= log.base_index:
            log.restart(Index(change.first_index - 1), Term(0))  # the term is not needed
        log.releasable_index = self.metadata.last_index
        log.replace_from(change.first_index, change.entries)
        members = EntryKind.MEMBERS
        self._members = {index: each for index, each in self._members.items() if index < change.first_index} | {
            Index(index): entry
            for index, entry in enumerate(change.entries, change.first_index)
            if entry[1] is members
        }

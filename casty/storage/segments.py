"""`SegmentedLog`: the log as a row of segment files. Appends go to the newest one; old ones can be removed.

The newest segment is called ``0000000007.open``, a closed one ``0000000007.log``. A segment is closed after the
next one has its name. So if the newest segment in a directory is closed, one is missing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import nullcontext
from operator import attrgetter
from threading import Lock
from typing import NamedTuple

from casty.base.disk import Sizes
from casty.raft.types import Entry, Index, NodeId, StoreId
from casty.storage.directory import Directory
from casty.storage.record_codec import FORMAT, SegmentHeader, pack, unpack_changes
from casty.storage.records import ALIGNMENT_BYTES, Chain, RecordType, scan_part
from casty.storage.replayed_state import Change, Metadata

_NO_CLAIM = nullcontext()


class Owner(NamedTuple):
    """The node and store that the log belongs to. Every segment header repeats it."""

    node_id: NodeId
    store_id: StoreId


class Extent(NamedTuple):
    """A part of a segment that is read at a time, with the log from the entry `first_index` on."""

    first_index: Index
    segment: int
    before: tuple[int, int, int]
    """The fields of the `Chain` before the part. The first one is the offset."""
    end: int = 0
    """The offset after the part; 0 if it still grows."""


class EntryIndex:
    """Finds log entries in the segments. It notes one place for each `step_bytes` of a segment.

    A place is good for the entries up to the next one. One thread records; others may look up at the same time.
    """

    def __init__(self, step_bytes: int) -> None:
        self._step_bytes = step_bytes
        self._extents: list[Extent] = []
        """Index and position rise, because a rewritten entry replaces all later ones, too."""
        self._end = 0
        """The end of the last place."""
        self._lock = Lock()
        """Guards both together, except that `_end` may rise alone."""

    def record(self, first_index: Index, number: int, before: tuple[int, int, int], end: int) -> None:
        """Records that segment `number` has the log from `first_index` on.

        `before` is that of `Extent`, and `end` the offset after the record, which must be durable.
        """
        extents = self._extents
        if extents:
            latest, segment, start, _ = extents[-1]
            if first_index > latest and number == segment and before[0] - start[0] < self._step_bytes:
                self._end = end
                return
        with self._lock:
            if extents:
                extents[-1] = extents[-1]._replace(end=self._end)
            while extents and extents[-1].first_index >= first_index:
                extents.pop()
            extents.append(Extent(first_index, number, before))
            self._end = end

    def segment_of(self, index: Index) -> int:
        """The number of the segment with this entry, which must be in the log."""
        return self._extents[self._extent_of(index)].segment

    def find(self, index: Index) -> tuple[Extent, Index | None] | None:
        """The place to read this entry, and the first entry of the next place. None if it was discarded."""
        with self._lock:
            found = self._extent_of(index)
            if found < 0:
                return None
            if found + 1 == len(self._extents):
                return self._extents[found]._replace(end=self._end), None
            return self._extents[found], self._extents[found + 1].first_index

    def discard(self, first_index: Index) -> None:
        """Forgets the extents that only entries before `first_index` need."""
        with self._lock:
            del self._extents[: max(self._extent_of(first_index), 0)]

    def _extent_of(self, index: Index) -> int:
        return bisect_right(self._extents, index, key=attrgetter("first_index")) - 1


class Segment:
    """The open segment, to which records are appended."""

    def __init__(self, directory: Directory, number: int, chain: Chain, size: int, room_bytes: int) -> None:
        """Opens the file of `size` bytes. The next record goes to the position of `chain`."""
        self.number = number
        self.chain = chain
        self._path = directory.path / open_name(number)
        self._disk = directory.disk
        self._fd = self._disk.open(self._path)
        self._counts_names = not self._disk.is_removed(
            self._fd
        )  # some file systems report 0 names for all files
        self.size = size
        self._room_bytes = room_bytes

    @property
    def holds_changes(self) -> bool:
        return self.chain.checksum != self.chain.salt  # the salt is the checksum of the header

    def append(self, payload: bytes) -> None:
        """Appends a record and makes it durable: one write, one fdatasync. Raises OSError."""
        offset = self.chain.offset
        data = self.chain.append(RecordType.CHANGES, payload)
        if self.chain.offset > self.size:
            self.size = self.chain.offset + -self.chain.offset % self._room_bytes
            data += bytes(self.size - self.chain.offset)
        try:
            self._disk.write(self._fd, data, offset)
            self._disk.sync_data(self._fd)
            if self._counts_names and self._disk.is_removed(self._fd):
                raise FileNotFoundError("the file has been removed")
        except OSError as error:
            what = f"{self._path.name}: writing {len(data)} bytes at offset {offset}"
            raise OSError(f"{what}: {error}") from error

    def close(self) -> None:
        self._disk.close(self._fd)


class SegmentedLog:
    """Appends changes to the log. The cost does not depend on the length of the log."""

    def __init__(
        self,
        directory: Directory,
        owner: Owner,
        sizes: Sizes,
        segment: Segment,
        oldest: int,
        entry_index: EntryIndex,
    ) -> None:
        self._directory = directory
        self._owner = owner
        self._sizes = sizes
        self._segment = segment
        self._oldest = oldest
        self._entry_index = entry_index
        self._ends_after = Index(0)
        """If it is not 0, the segment ends as soon as a snapshot covers this entry."""

    def end_segment(self, index: Index) -> None:
        """The first append after a snapshot of this entry begins a new segment. Any thread may call this."""
        self._ends_after = index

    def append(self, changes: Sequence[Change], before: Metadata) -> None:
        """Makes the changes durable as one record, so that a crash keeps all of them or none.

        `before` is the metadata without them. A new segment begins with it.
        """
        payload = pack(changes)
        end = self._segment.chain.offset + len(payload) + 2 * ALIGNMENT_BYTES
        rolls = end > self._sizes.segment_bytes_max and self._segment.holds_changes
        if self._ends_after and self._ends_after <= before.covered_index:
            self._ends_after = Index(0)
            rolls = True
        grows, claims = rolls or end > self._segment.size, self._directory.claims
        with claims.claim(len(payload) + self._sizes.room_bytes) if grows else _NO_CLAIM:
            if rolls:
                self._roll(before)
            segment, chain = self._segment, self._segment.chain
            start = chain.offset, chain.checksum, chain.salt
            segment.append(payload)
        for change in changes:
            if change.first_index is not None:
                self._entry_index.record(change.first_index, segment.number, start, chain.offset)

    def read(self, first: Index) -> list[Entry]:
        """The entries from `first` on, up to some later one; none if the log does not have the first one.

        Another thread may write at the same time. Raises ValueError if they are damaged, and OSError, also if
        their segment has been removed.
        """
        found = self._entry_index.find(first)
        if found is None:
            return []
        (begin, segment, before, end), after = found
        chain = Chain(*before)
        entries: list[Entry] = []
        for record in scan_part(self._read_segment(segment, chain.offset, end), chain):
            for change in unpack_changes(record.payload):
                if change.first_index is not None:
                    kept = change.first_index - begin
                    if not 0 <= kept <= len(entries):  # a snapshot has replaced all that came before
                        begin, kept = change.first_index, 0
                    entries[kept:] = change.entries
        if chain.offset != end:
            raise ValueError(f"segment {segment} ends at offset {chain.offset}; expected {end}")
        return entries[first - begin : None if after is None else after - begin] if first >= begin else []

    def _read_segment(self, number: int, start: int, end: int) -> bytes:
        """A part of a segment. If the segment is closed meanwhile, it gets its other name."""
        try:
            return self._directory.read(open_name(number), start, end)
        except FileNotFoundError:
            return self._directory.read(closed_name(number), start, end)

    def discard(self, metadata: Metadata) -> list[str]:
        """The names of the segments without any entry of the log, oldest first. The caller removes them."""
        empty = metadata.first_index > metadata.last_index
        needed = self._segment.number if empty else self._entry_index.segment_of(metadata.first_index)
        self._entry_index.discard(metadata.first_index)
        names = [closed_name(number) for number in range(self._oldest, needed)]
        self._oldest = needed
        return names

    def close(self) -> None:
        self._segment.close()

    def _roll(self, metadata: Metadata) -> None:
        full = self._segment
        header = segment_header(self._owner, full.number + 1, full.chain.checksum, metadata)
        self._segment = begin_segment(self._directory, self._sizes, header)
        full.close()
        self._directory.rename(open_name(full.number), closed_name(full.number))


def begin_segment(directory: Directory, sizes: Sizes, header: SegmentHeader) -> Segment:
    """Creates a new segment, durably, and opens it."""
    chain = Chain()
    record = chain.append(RecordType.SEGMENT, pack(header))
    directory.publish(open_name(header.number), [record])
    return Segment(directory, header.number, chain, len(record), sizes.room_bytes)


def segment_header(owner: Owner, number: int, previous_checksum: int, metadata: Metadata) -> SegmentHeader:
    """The header of a new segment. `metadata` is the state after the segment before."""
    return SegmentHeader(
        FORMAT,
        *owner,
        number,
        previous_checksum,
        metadata.hard_state,
        metadata.snapshot,
        metadata.base,
        metadata.last_index,
        metadata.revision,
        metadata.peers,
        metadata.boots,
    )


def open_name(number: int) -> str:
    return f"{number:010}.open"


def closed_name(number: int) -> str:
    return f"{number:010}.log"


def closed_names(names: Sequence[str]) -> list[str]:
    """The closed segments among these files, oldest first."""
    return sorted(name for name in names if name.endswith(".log") and name[:-4].isdecimal())

"""The log as a sequence of segment files. Records are appended to the newest, and old ones can be deleted.

The active segment has a name like ``0000000007.open``, and is renamed to ``0000000007.log`` only after its
successor exists. If the newest segment in a directory is closed, a segment has therefore been lost.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from operator import attrgetter
from threading import Lock
from typing import NamedTuple

from casty.base.disk import Sizes
from casty.raft.types import Entry, Index, NodeId, StoreId
from casty.storage.directory import Directory
from casty.storage.formats import BASE_FORMAT
from casty.storage.record_codec import SegmentHeader, pack, unpack_changes
from casty.storage.records import ALIGNMENT_BYTES, Chain, RecordType, scan_part
from casty.storage.replayed_state import Change, Metadata

_NO_CLAIM = nullcontext()


class Owner(NamedTuple):
    """The node id and storage id that a log belongs to, repeated in every segment header."""

    node_id: NodeId
    store_id: StoreId


class Extent(NamedTuple):
    """A byte range of a segment that is read as a unit, holding entries from `first_index` onward."""

    first_index: Index
    segment: int
    before: tuple[int, int, int]
    """The `Chain` state at the start of the extent: offset, checksum and salt."""
    end: int = 0
    """The end offset, or 0 if the extent is still growing."""


class EntryIndex:
    """A sparse index that maps log entries to byte ranges (extents) in the segment files.

    There is one extent for every `step_bytes` bytes of a segment.

    Each extent covers the entries up to the start of the next. One thread may write while others read.
    """

    def __init__(self, step_bytes: int) -> None:
        self._step_bytes = step_bytes
        self._extents: list[Extent] = []
        """Sorted by both log index and file position, since overwriting an entry discards all later ones."""
        self._end = 0
        """The end offset of the last extent."""
        self._lock = Lock()
        """Guards `_extents` and `_end`. Advancing only `_end` does not need the lock."""

    def record(self, first_index: Index, number: int, before: tuple[int, int, int], end: int) -> None:
        """Add a durably written record to the index.

        `number` identifies the record's segment, and `first_index` is the log index of its first entry.

        `before` is the `Chain` state at the start of the record, and `end` is its end offset.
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
            # These entries overwrite the log from `first_index` on, which makes later extents obsolete.
            while extents and extents[-1].first_index >= first_index:
                extents.pop()
            extents.append(Extent(first_index, number, before))
            self._end = end

    def segment_of(self, index: Index) -> int:
        """Return the number of the segment that contains entry `index`, which must be in the log."""
        return self._extents[self._extent_of(index)].segment

    def find(self, index: Index) -> tuple[Extent, Index | None] | None:
        """Return the extent that contains entry `index`, and the log index at which the next extent starts.

        Return None if the entry has been discarded.
        """
        with self._lock:
            found = self._extent_of(index)
            if found < 0:
                return None
            if found + 1 == len(self._extents):
                return self._extents[found]._replace(end=self._end), None
            return self._extents[found], self._extents[found + 1].first_index

    def discard(self, first_index: Index) -> None:
        """Drop the extents that contain only entries before `first_index`."""
        with self._lock:
            del self._extents[: max(self._extent_of(first_index), 0)]

    def _extent_of(self, index: Index) -> int:
        return bisect_right(self._extents, index, key=attrgetter("first_index")) - 1


class Segment:
    """The open segment, to which records are appended."""

    def __init__(self, directory: Directory, number: int, chain: Chain, size: int, room_bytes: int) -> None:
        """Open a segment file that is `size` bytes long. New records are written at `chain.offset`."""
        self.number = number
        self.chain = chain
        self.name = open_name(number)
        self._path = directory.path / self.name
        self._disk = directory.disk
        self._fd = self._disk.open(self._path)
        # Some file systems report a link count of 0 for every file, which makes deletion undetectable.
        self._counts_names = not self._disk.is_removed(self._fd)
        self.size = size
        self._room_bytes = room_bytes

    @property
    def holds_changes(self) -> bool:
        return self.chain.checksum != self.chain.salt  # the salt is the checksum of the header

    def append(self, payload: bytes) -> None:
        """Durably append a record with one write and one fdatasync. Raise OSError on failure."""
        offset = self.chain.offset
        data = self.chain.append(RecordType.CHANGES, payload)
        if self.chain.offset > self.size:
            # Preallocate with zeros, so that most syncs do not have to update the file's size.
            self.size = self.chain.offset + -self.chain.offset % self._room_bytes
            data += bytes(self.size - self.chain.offset)
        try:
            self._disk.write(self._fd, data, offset)
            self._disk.sync_data(self._fd)
            if self._counts_names and self._disk.is_removed(self._fd):
                raise FileNotFoundError("the segment file has been removed")
        except OSError as error:
            what = f"{self._path.name}: writing {len(data)} bytes at offset {offset}"
            raise OSError(f"{what}: {error}") from error

    def close(self) -> None:
        self._disk.close(self._fd)


class SegmentedLog:
    """A write-ahead log split into segment files. Appending does not get slower as the log grows."""

    def __init__(
        self,
        directory: Directory,
        owner: Owner,
        sizes: Sizes,
        segment: Segment,
        closed_ends: Mapping[int, int],
        entry_index: EntryIndex,
        segment_format: int = BASE_FORMAT,
    ) -> None:
        """Continue a log in `segment`. `closed_ends` has the end offset of each older segment, by number."""
        self._format = segment_format
        """The file format of the open segment."""
        self._next_format = max(segment_format, BASE_FORMAT)
        """The file format for the next record. It never falls, because older segments may still need it."""
        self._directory = directory
        self.owner = owner
        self._sizes = sizes
        self._segment = segment
        self._oldest = min(closed_ends, default=segment.number)
        self._ends = {closed_name(number): end for number, end in closed_ends.items()}
        self._ends[segment.name] = segment.chain.offset
        self._entry_index = entry_index
        self._ends_after = Index(0)
        """If nonzero, rotate the segment as soon as a snapshot covers this index."""

    def durable_ends(self) -> dict[str, int]:
        """Return the name of each file that the log needs, and the offset at which its synced records end.

        Thread-safe. A file is dropped from the result before it is renamed or deleted.
        """
        return self._ends.copy()

    def end_segment(self, index: Index) -> None:
        """Schedule a switch to a new segment file. Thread-safe.

        The switch happens on the next append once a snapshot covers log entry `index`.
        """
        self._ends_after = index

    def require_format(self, file_format: int) -> None:
        """Put all later records into segments that have at least this file format."""
        self._next_format = max(self._next_format, file_format)

    def append(self, changes: Sequence[Change], before: Metadata) -> None:
        """Durably append changes as a single record, so that they are atomic across a crash.

        `before` is the metadata prior to the changes, which becomes the header if a new segment is started.
        """
        payload = pack(changes)
        end = self._segment.chain.offset + len(payload) + 2 * ALIGNMENT_BYTES
        # Rolling over an empty segment would not help: the record is too large for the next one as well.
        rolls = end > self._sizes.segment_bytes_max and self._segment.holds_changes
        if self._ends_after and self._ends_after <= before.covered_index:
            self._ends_after = Index(0)
            rolls = True
        # A segment of an older format is never extended, because its header would misdescribe the new records.
        if self._format != self._next_format:
            rolls = True
        grows = rolls or end > self._segment.size
        claims = self._directory.claims
        with claims.claim(len(payload) + self._sizes.room_bytes) if grows else _NO_CLAIM:
            if rolls:
                self._roll(before)
            segment = self._segment
            chain = segment.chain
            start = chain.offset, chain.checksum, chain.salt
            segment.append(payload)
        self._ends[segment.name] = chain.offset
        for change in changes:
            if change.first_index is not None:
                self._entry_index.record(change.first_index, segment.number, start, chain.offset)

    def read(self, first: Index) -> list[Entry]:
        """Read the entry at index `first` and the entries that follow it in the same `Extent`.

        The result is empty if that index is not in the log.

        Safe to call while another thread writes. Raise ValueError if the entries are corrupt, and OSError if
        their segment is unreadable or has been deleted.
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
                        begin = change.first_index
                        kept = 0
                    entries[kept:] = change.entries
        if chain.offset != end:
            raise ValueError(f"segment {segment} ends at offset {chain.offset}; expected {end}")
        if first < begin:
            return []
        stop = None if after is None else after - begin
        return entries[first - begin : stop]

    def _read_segment(self, number: int, start: int, end: int) -> bytes:
        """Read a byte range of a segment, which another thread may be renaming from open to closed."""
        try:
            return self._directory.read(open_name(number), start, end)
        except FileNotFoundError:
            return self._directory.read(closed_name(number), start, end)

    def discard(self, metadata: Metadata) -> list[str]:
        """Stop tracking the segments whose entries have all been discarded.

        Return their file names, oldest first, so that the caller can delete them.
        """
        empty = metadata.first_index > metadata.last_index
        if empty:
            needed = self._segment.number
        else:
            needed = self._entry_index.segment_of(metadata.first_index)
        self._entry_index.discard(metadata.first_index)
        names = [closed_name(number) for number in range(self._oldest, needed)]
        self._oldest = needed
        for name in names:
            del self._ends[name]
        return names

    def close(self) -> None:
        self._segment.close()

    def _roll(self, metadata: Metadata) -> None:
        full = self._segment
        header = segment_header(self.owner, full.number + 1, full.chain.checksum, metadata)
        self._segment = begin_segment(self._directory, self._sizes, header._replace(format=self._next_format))
        self._format = self._next_format
        full.close()
        end = self._ends.pop(full.name)
        self._directory.rename(full.name, closed_name(full.number))
        self._ends[closed_name(full.number)] = end


def begin_segment(directory: Directory, sizes: Sizes, header: SegmentHeader) -> Segment:
    """Durably create a new segment and open it."""
    chain = Chain()
    record = chain.append(RecordType.SEGMENT, pack(header))
    directory.publish(open_name(header.number), [record])
    return Segment(directory, header.number, chain, len(record), sizes.room_bytes)


def segment_header(owner: Owner, number: int, previous_checksum: int, metadata: Metadata) -> SegmentHeader:
    """Build a segment header from `metadata`, the state at the end of the previous segment."""
    return SegmentHeader(
        BASE_FORMAT,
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

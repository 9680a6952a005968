"""Lists an archive, and reads and creates the records that say which cluster owns it.

Each change of owner begins a new *timeline*. In the records' names, `N` is the number of the timeline:

    owner-N/record          who owns the archive in timeline N, and since when
    conflict-N/mark         both the owner and a clone of it have written to the archive
    outlived-N/mark         the owner was still running after it had been replaced
    directories-N/STORAGE   which data directory the member with that storage id uses

Each record is created only if its name is free, and never changes.

The records are the oldest objects of an archive, so an age rule moves them to cold storage first. Listings
still work there. The records that must be read therefore get a *label*: an empty object beside them, whose name
repeats their contents. A label is used only if its record is cold.

    owner-N/record.OWNER.START_TIME[.CHAIN.INDEX]
    directories-N/STORAGE.DIRECTORY
"""

import contextlib
import json
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from casty.archive import chains
from casty.archive.bucket import Bucket, Folder, ForeignEntryError
from casty.archive.chains import Chain
from casty.archive.object_storage import ColdStorageError
from casty.archive.timelines import History, Listing, OwnerId, RestorePoint, Timeline
from casty.errors import UnusableStorageError
from casty.raft.types import Index

_OWNER: Final = "owner"
_CONFLICT: Final = "conflict"
_OUTLIVED: Final = "outlived"
_DIRECTORIES: Final = "directories"
_FOLDER_NAME: Final = re.compile(rf"(?:{_OWNER}|{_CONFLICT}|{_OUTLIVED}|{_DIRECTORIES})-([0-9]{{10}})")
_STORAGE_ID: Final = re.compile(r"[0-9a-f]+")
_DIRECTORY_LABEL: Final = re.compile(r"[0-9a-f]+")
_OWNER_LABEL: Final = re.compile(r"([0-9a-f-]+)\.([0-9]+)(?:\.([0-9a-z-]+)\.([0-9]+))?")

_RECORD_BYTES_MAX: Final = 4096
_CHAIN_TIME_MAX: Final = 10**13 - 1
"""The latest time that fits in the name of a chain."""


class OwnerRecords:
    """Reads and creates the objects in an archive that say which cluster owns it.

    Every method blocks, and raises OSError if the bucket fails. An instance caches what it has read, so that
    listing the archive again takes one request, or two after a change of owner.
    """

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._timelines: dict[int, Timeline] = {}
        """The intact records that the last listing read, by timeline number."""
        self._chains_with_data: set[Chain] = set()
        self._directory_ids: dict[tuple[Timeline, str], str] = {}
        """The recorded directory ids, by timeline and storage id."""
        self._labeled: set[Timeline] = set()
        """The timelines whose record is known to have a label."""

    def list_archive(self) -> Listing:
        """List the archive, and return its backup chains and its past and present owners.

        A damaged ownership record does not raise, but is reported in `Timeline.damage`.
        """
        names = self._bucket.names()
        listed = chains.chains_among(names)
        folders = {name: int(match[1]) for name in names if (match := _FOLDER_NAME.fullmatch(name))}

        def numbers_of(kind: str) -> frozenset[int]:
            return frozenset(number for name, number in folders.items() if name == _folder(kind, number))

        listing = Listing(
            chains=tuple(listed),
            timelines=self._read_timelines(numbers_of(_OWNER), listed),
            stored={},
            conflicts=numbers_of(_CONFLICT),
            outlived=numbers_of(_OUTLIVED),
            record_folders=folders,
        )
        return replace(listing, stored=self._find_stored_histories(listing))

    def take_over(self, after: Timeline, owner: OwnerId, restored_from: RestorePoint | None = None) -> Timeline:
        """Make a cluster the owner of the archive, which begins a new timeline (a period of ownership).

        Args:
            after: The timeline of the owner that is being replaced.
            owner: The new owner.
            restored_from: The point from which the new owner was restored, if it comes from this archive.

        Returns:
            The new timeline.

        Raises:
            UnusableStorageError: Someone else has already replaced that owner, or a backup is dated so far in
                the future that no timeline can begin after it.
        """
        listing = self.list_archive()
        if listing.current.number > after.number:
            raise _lost_race()
        start_time = 1 + max([after.start_time, *(chain.time for chain in listing.chains)])
        if start_time >= _CHAIN_TIME_MAX:
            raise UnusableStorageError(
                "the archive's newest chain is dated so late that none can follow it; move it elsewhere"
            )
        timeline = Timeline(after.number + 1, owner, start_time, restored_from)
        record = _encode_timeline(timeline)
        if self._create_or_read(_record_name(timeline.number), record) != record:
            raise _lost_race()
        self.label_timelines([timeline])
        if isinstance(self._bucket, Folder):
            newest_chain = listing.chains[-1].name if listing.chains else None
            self._bucket.copy_file_owner(_folder(_OWNER, timeline.number), newest_chain)
        return timeline

    def label_timelines(self, timelines: Iterable[Timeline]) -> None:
        """Give the records of these timelines a label, if they may lack one.

        This does not raise. The record alone settles who owns the archive, and the owner's members try again.
        """
        for timeline in timelines:
            if timeline.owner is not None and timeline not in self._labeled:
                with contextlib.suppress(OSError):
                    fields = [timeline.owner, timeline.start_time, *(timeline.restored_from or ())]
                    self._create_label(_record_name(timeline.number), ".".join(map(str, fields)))
                    self._labeled.add(timeline)

    def mark_conflict(self, timeline: Timeline, reporter: OwnerId) -> None:
        """Record in the archive that the member `reporter` has found data from a copy of its own cluster."""
        self._mark(_folder(_CONFLICT, timeline.number), reporter)

    def mark_outlived(self, timeline: Timeline, reporter: OwnerId) -> None:
        """Record that the cluster that owned the archive during `timeline` kept running after it was replaced.

        Replacing it may have been a mistake, so its last backup then never expires.
        """
        self._mark(_folder(_OUTLIVED, timeline.number), reporter)

    def register_directory(self, listing: Listing, member: OwnerId) -> str:
        """Record in the archive which data directory a member uses, unless that is already recorded.

        A directory's id is the inode number of its lock file. When the archive changes owners, all members
        register anew.

        Returns:
            The directory id on record. If it is not `member.directory`, the member runs on a copied directory.

        Raises:
            UnusableStorageError: The record is damaged.
        """
        timeline = listing.current
        if timeline.owner is not None and timeline.owner.storage == member.storage:
            return timeline.owner.directory
        folder = _folder(_DIRECTORIES, timeline.number)
        key = (timeline, member.storage)
        if key not in self._directory_ids or folder not in listing.record_folders:
            self._directory_ids[key] = self._register(f"{folder}/{member.storage}", member.directory)
        return self._directory_ids[key]

    def _register(self, name: str, directory: str) -> str:
        """Store a directory id as the record `name` unless that exists, and return the id on record."""
        try:
            recorded = self._create_or_read(name, directory.encode()).decode(errors="replace")
        except ColdStorageError:
            if not self._list_labels(name, _DIRECTORY_LABEL):
                # The first member to ask counts as the original, as it does if there is no record.
                self._create_label(name, directory)
            # If two copies have just done that at once, each finds the other's id, and neither may write.
            labels = self._list_labels(name, _DIRECTORY_LABEL)
            return next((label[0] for label in labels if label[0] != directory), directory)
        if recorded == directory:
            self._create_label(name, directory)
        return recorded

    def count_members(self, timeline: Timeline) -> int:
        """Return how many members, past or present, the cluster that owned the archive in `timeline` has had.

        Only members that have registered their data directory in the archive are counted.
        """
        names = self._bucket.names(_folder(_DIRECTORIES, timeline.number))
        storage_ids = {name for name in names if _STORAGE_ID.fullmatch(name)}
        if timeline.owner is not None and timeline.owner.storage:
            storage_ids.add(timeline.owner.storage)
        return len(storage_ids)

    def _read_timelines(self, numbers: frozenset[int], listed: Sequence[Chain]) -> tuple[Timeline, ...]:
        """Read which clusters have owned the archive, and return their periods of ownership, oldest first.

        `numbers` are the sequence numbers of the existing records. Periods that ended before the oldest backup
        in `listed` are skipped, but the result always begins with period 0, which has no record.
        """
        newest_first: list[Timeline] = []
        for number in sorted(numbers - {0}, reverse=True):
            # The newest record is always read, because the archive may have been emptied and used again.
            timeline = self._timelines.get(number) if newest_first else None
            timeline = timeline or self._read_timeline(number)
            if timeline is None:
                continue
            newest_first.append(timeline)
            if timeline.damage is None and (not listed or timeline.start_time <= listed[0].time):
                break
        self._timelines = {timeline.number: timeline for timeline in newest_first if timeline.damage is None}

        timelines = [Timeline(0)]
        for timeline in reversed(newest_first):
            start_time = timeline.start_time if timeline.damage is None else timelines[-1].start_time
            timelines.append(timeline._replace(start_time=start_time))
        return tuple(timelines)

    def _read_timeline(self, number: int) -> Timeline | None:
        """Read the record of which cluster owned the archive in the period `number`, or None if it is missing.

        A record that is damaged, or cold and without a label, gives a `Timeline` whose `damage` says so.
        """
        name = _record_name(number)
        try:
            return self._read_record_or_label(number)
        except FileNotFoundError:
            return None
        except (UnusableStorageError, ColdStorageError) as error:
            return Timeline(number, damage=str(error))
        except ValueError, RecursionError:
            return Timeline(number, damage=f"{name}: damaged: it does not describe an owner")

    def _read_record_or_label(self, number: int) -> Timeline:
        name = _record_name(number)
        try:
            return _decode_timeline(number, json.loads(self._read(name)))
        except ColdStorageError:
            labels = self._list_labels(name, _OWNER_LABEL)
            if len(labels) != 1:
                raise
        owner, start_time, chain, index = labels[0].groups()
        restored_from = [chain, int(index)] if chain else None
        fields = {"owner": owner, "start_time": int(start_time), "restored_from": restored_from}
        return _decode_timeline(number, fields)

    def _create_label(self, record: str, label: str) -> None:
        with contextlib.suppress(FileExistsError):
            self._bucket.create(f"{record}.{label}", b"")

    def _list_labels(self, record: str, pattern: re.Pattern[str]) -> list[re.Match[str]]:
        """Return the matches of `pattern` among the labels of the object `record`."""
        folder, _, file = record.partition("/")
        prefix = f"{file}."
        names = [name for name in self._bucket.names(folder) if name.startswith(prefix)]
        return [match for name in names if (match := pattern.fullmatch(name.removeprefix(prefix)))]

    def _find_stored_histories(self, listing: Listing) -> dict[int, frozenset[History]]:
        """Return which clusters stored a backup or log entries in each period of ownership, by period number.

        Each lineage counts separately. To save requests, this lists as few folders as possible.
        """
        known = self._chains_with_data.intersection(listing.chains)
        stored: dict[int, frozenset[History]] = {}
        for chain in (*sorted(known), *listing.chains):
            number = listing.timeline_of(chain).number
            found = stored.get(number, frozenset())
            history = History(chain.cluster, chain.lineage)
            if history not in found and (chain in known or self._has_data(chain)):
                known.add(chain)
                stored[number] = found | {history}
        self._chains_with_data = known
        return stored

    def _has_data(self, chain: Chain) -> bool:
        try:
            names = self._bucket.names(chain.name)
        except ForeignEntryError:
            return True  # a link may hide a complete chain
        return chains.BACKUP in names or bool(chains.segment_indexes(names))

    def _mark(self, folder: str, reporter: OwnerId) -> None:
        try:
            chains.write_object(self._bucket, f"{folder}/mark", [str(reporter).encode()])
        except FileExistsError, ForeignEntryError:
            return  # a listing goes by the folder's name alone

    def _create_or_read(self, name: str, record: bytes) -> bytes:
        """Store `record` under `name` unless that object exists, and return the object's contents."""
        try:
            chains.write_object(self._bucket, name, [record])
        except FileExistsError:
            return self._read(name)
        return record

    def _read(self, name: str) -> bytes:
        return bytes(chains.read_object(self._bucket, name, _RECORD_BYTES_MAX))


def _folder(kind: str, number: int) -> str:
    return f"{kind}-{number:010}"


def _record_name(number: int) -> str:
    return f"{_folder(_OWNER, number)}/record"


def _lost_race() -> UnusableStorageError:
    return UnusableStorageError(
        "another cluster has taken over the archive in the meantime; `casty backup list` shows its owner"
    )


def _encode_timeline(timeline: Timeline) -> bytes:
    fields = {
        "owner": str(timeline.owner),
        "start_time": timeline.start_time,
        "restored_from": timeline.restored_from,
    }
    return json.dumps(fields).encode()


def _decode_timeline(number: int, fields: object) -> Timeline:
    """Check the parsed JSON record of an archive's owner, ignoring unknown fields.

    Raises ValueError if the record is malformed.
    """
    match fields:
        case {"owner": str(owner), "start_time": int(start_time), "restored_from": None}:
            restored_from = None
        case {"owner": str(owner), "start_time": int(start_time), "restored_from": [str(chain), int(index)]}:
            if not chains.chains_among([chain]):
                raise ValueError(f"{chain!r} is not the name of a chain")
            restored_from = RestorePoint(chain, Index(index))
        case _:
            raise ValueError("a field is missing or has the wrong type")
    if not 0 < start_time < _CHAIN_TIME_MAX:
        raise ValueError(f"{start_time} is not the time of a chain")
    return Timeline(number, OwnerId.parse(owner), start_time, restored_from)

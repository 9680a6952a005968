"""Checks in the background that no part of the archived log after the current backup is missing (ACTOR-125).

The log is archived as a series of objects, called *segments*. Uploading one succeeds even if an earlier one is
gone, but a restore cannot get past the gap. A segment's name has only its first index, so finding a gap also
requires its last index. A process remembers that for the segments that it wrote, and downloads each of the
others once. After that, a check only lists the folder.
"""

from collections.abc import Sequence
from functools import partial

from casty.archive import chains
from casty.archive.bucket import Bucket
from casty.archive.calls import BucketCalls
from casty.archive.chains import Chain
from casty.archive.decisions import Position
from casty.archive.renewals import is_renewal
from casty.errors import UnusableStorageError
from casty.raft.types import Entry, EntryKind, Index


class _KnownLog:
    """What this process knows about the log files that follow one backup, from writing or reading them."""

    def __init__(self) -> None:
        self.lengths: dict[Index, int] = {}
        """The number of entries in each segment, by its first index."""
        self.size = 0
        """The total size of their entries, in the unit of `Position.log_bytes`."""
        self.has_write = False


class ChainChecker:
    """Looks for missing or damaged log segments in the backup chain that a leader extends.

    It remembers the segments that it has seen, so that each is downloaded at most once.
    """

    def __init__(self, bucket: Bucket, calls: BucketCalls) -> None:
        self._bucket = bucket
        self._calls = calls
        self._logs: dict[Chain, _KnownLog] = {}

    def record_segment(self, chain: Chain, first: Index, entries: Sequence[Entry]) -> None:
        """Remember a log segment that was just uploaded or downloaded, so that `check` need not read it."""
        log = self._logs.setdefault(chain, _KnownLog())
        if first not in log.lengths:
            log.lengths[first] = len(entries)
            log.size += chains.size_of(entries)
            log.has_write = log.has_write or any(map(_is_write, entries))

    def has_write(self, position: Position) -> bool | None:
        """Return whether the log that was archived after a backup, up to `position`, changes any data.

        Lease renewals do not count. Return None if no change has been seen, but part of that log is unread.
        """
        log = self._logs.get(position.chain, _KnownLog())
        if log.has_write:
            return True
        if log.size >= position.log_bytes:
            return False
        return None

    async def check(self, position: Position) -> None:
        """Check that the archived log has no gap between its backup and its end, `position`.

        Raises:
            UnusableStorageError: A log file is missing or damaged.
            FileNotFoundError: The marker that says where the backup ends is missing, or a file just vanished.
            OSError: The bucket cannot be read, which does not imply damage.
        """
        chain = position.chain
        self._logs = {other: log for other, log in self._logs.items() if other >= chain}
        lengths = self._logs.setdefault(chain, _KnownLog()).lengths
        marker = await self._calls.run(partial(chains.read_start_marker, self._bucket, chain.name))
        names = await self._calls.run(partial(self._bucket.names, chain.name))
        listed = set(chains.segment_indexes(names))
        first = Index(marker.last + 1)
        while first <= position.last:
            if first not in listed:
                raise UnusableStorageError(f"{chains.segment_name(chain.name, first)}: missing")
            if first not in lengths:
                segment = await self._calls.run(partial(chains.read_segment, self._bucket, chain.name, first))
                self.record_segment(chain, first, segment.entries)
            first = Index(first + lengths[first])


def _is_write(entry: Entry) -> bool:
    """Return whether a log entry is a command other than a lease renewal, and so may change data."""
    return entry.kind is EntryKind.COMMAND and not is_renewal(entry)

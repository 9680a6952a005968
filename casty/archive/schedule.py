"""Decides when a member uploads its log, lists its archive, and retries a backup. Does no I/O.

Times are seconds on the event loop's clock, which the caller passes in as `now`.
"""

from collections.abc import Iterable
from typing import Final

from casty.archive.decisions import Position
from casty.archive.renewals import RenewalScanner
from casty.raft.log import Log
from casty.raft.types import Index

SEGMENT_SECONDS = 10.0
"""The interval between uploads of new log entries. One second would mean 2.6 million requests a month."""

SEGMENT_ENTRIES = 1000
"""The log is uploaded early once this many entries are waiting, or fewer if `kept_entries` is small."""

SEGMENT_ENTRIES_MIN: Final = 10
"""No early upload has fewer entries, so that a tiny `kept_entries` does not cost a request for every write."""

LISTING_SECONDS = 3600.0
"""How often a member lists the archive even if it is idle. The leader then also removes expired chains."""

POLL_SECONDS: Final = 0.2
RETRY_SECONDS: Final = 2.0
REFUSED_RETRY_SECONDS: Final = 10.0
"""How often a member that may not write to the archive checks again. This can go on for months."""
BACKUP_RETRY_SECONDS_MAX: Final = 3600.0
"""The longest backoff after a failed backup. Each attempt leaves a folder that all later ones must list."""
URGENT_BACKUP_RETRY_SECONDS_MAX: Final = 60.0
"""The longest backoff while there is no chain to extend, so that nothing is archived until a backup works."""


class Schedule:
    """The times of the next log upload, listing and attempt at a backup. At first, all of them are due."""

    def __init__(self) -> None:
        self.is_stopping = False
        """Whether a graceful shutdown has begun, so that no work may be left for later."""
        self._segment_time = 0.0
        self._listing_time = 0.0
        self._backup_time = 0.0
        self._backup_delay = RETRY_SECONDS

    def is_segment_due(self, now: float) -> bool:
        return now >= self._segment_time

    def is_listing_due(self, now: float) -> bool:
        return now >= self._listing_time

    def is_backup_allowed(self, now: float) -> bool:
        """Return whether the backoff after a failed backup has ended."""
        return now >= self._backup_time

    def request_segment(self) -> None:
        self._segment_time = 0.0

    def request_listing(self) -> None:
        self._listing_time = 0.0

    def allow_backup(self) -> None:
        self._backup_time = 0.0

    def postpone_segment(self, now: float) -> None:
        self._segment_time = now + SEGMENT_SECONDS

    def postpone_listing(self, now: float) -> None:
        self._listing_time = now + LISTING_SECONDS

    def shorten_backoff(self, now: float) -> None:
        """Limit the wait for the next backup, because nothing is archived until one succeeds."""
        self._backup_time = min(self._backup_time, now + URGENT_BACKUP_RETRY_SECONDS_MAX)

    def on_shutdown(self) -> None:
        self.is_stopping = True
        self.allow_backup()

    def on_backup_failed(self, now: float) -> None:
        self._backup_time = now + self._backup_delay
        self._backup_delay = min(2 * self._backup_delay, BACKUP_RETRY_SECONDS_MAX)

    def on_backup_stored(self) -> None:
        self._backup_delay = RETRY_SECONDS


class Backlog:
    """Tracks which committed log entries are not archived yet, and for how long a write has been waiting."""

    def __init__(self) -> None:
        self._archived = Index(0)
        self._flush_index = Index(0)
        """Renewals up to this index are no longer deferred, because they are about to be compacted."""
        self._waiting_since: float | None = None
        self._renewals = RenewalScanner()

    @property
    def archived(self) -> Index:
        """Every command up to this index is in a complete chain."""
        return self._archived

    def age(self, now: float) -> float:
        """Return the seconds for which a committed write has been waiting, or 0 if none is."""
        return 0.0 if self._waiting_since is None else now - self._waiting_since

    def observe(self, log: Log, commit: Index, now: float) -> None:
        """Start counting the age if a write up to index `commit` is not archived."""
        if self._waiting_since is None and self._renewals.has_write(log, self._archived, commit):
            self._waiting_since = now

    def reset_age(self) -> None:
        self._waiting_since = None

    def on_archived(self, index: Index) -> None:
        self._archived = index
        self.reset_age()

    def on_chain_lost(self) -> None:
        self._archived = Index(0)

    def request_flush(self, index: Index) -> None:
        """Stop deferring the lease renewals up to `index`."""
        self._flush_index = index

    def can_defer(self, log: Log, commit: Index, kept_entries: int) -> bool:
        """Return whether the entries up to `commit` are only lease renewals, and will not be compacted soon."""
        if self._archived < self._flush_index:
            return False
        # A snapshot must leave both the deferred entries and the end of the chain in the log.
        if commit - self._archived > kept_entries // 2:
            return False
        return not self._renewals.has_write(log, self._archived, commit)


def is_segment_full(positions: Iterable[Position], commit: Index, kept_entries: int) -> bool:
    """Return whether one of the chains that end at `positions` lacks so many entries that it must not wait.

    Compaction may drop all but `kept_entries`. Most of those are left for the writes during the upload.
    """
    threshold = min(SEGMENT_ENTRIES, max(SEGMENT_ENTRIES_MIN, kept_entries // 5))
    return any(commit >= position.last + threshold for position in positions)

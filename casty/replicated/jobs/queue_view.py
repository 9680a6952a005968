"""Reads a `JobQueue` directly from the store, without running the actor, for operators and backups. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import astuple
from itertools import islice
from typing import Any, Final, NamedTuple, cast

from casty.base.sorted_map import SortedMap, end_of
from casty.replicated.api.table_keys import sort_key
from casty.replicated.api.table_state import split_row
from casty.replicated.jobs.queue import Progress, ready_queue_start_key
from casty.replicated.protocol.job_messages import PREFIX, Entry
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS, DEAD
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import TIME_BYTES, Writes
from casty.values.packing import pack, unpack

OLDEST_MAX: Final = 100
"""The maximum number of jobs listed per class.

The oldest jobs are listed. They run first, so any failing jobs are among them.
"""

SEARCH_MAX: Final = 1000
"""The maximum number of rows scanned when listing the oldest jobs. Retained failed jobs are skipped."""


class OpenJob(NamedTuple):
    revision: bytes
    entry: Entry
    progress: Progress


class StoredQueue:
    """A view of one job class's stored queue. Only `jobs` scans the whole backlog."""

    def __init__(self, data: SortedMap, address: str, record: bytes) -> None:
        self.address = address
        self.name = address.removeprefix(PREFIX)
        """The wire name of the job class."""
        self._data = data
        self._attributes = store_keys.attributes_of(record)

    @classmethod
    def all_in(cls, data: SortedMap) -> list[StoredQueue]:
        records = data.with_prefix(store_keys.actor_key(PREFIX))
        return [cls(data, key[len(ACTORS) :].decode(), record) for key, record in records]

    @classmethod
    def at(cls, data: SortedMap, address: str) -> StoredQueue:
        """Return the queue at `address`, which must exist."""
        return cls(data, address, data.get(store_keys.actor_key(address)) or b"")

    def entry_key(self, revision: bytes) -> bytes:
        """Return the store key of the job's row in the `entries` table."""
        return self.entries_prefix + sort_key(revision)

    def write(self, job: OpenJob, writes: Writes) -> None:
        """Add the writes that replace a job's rows."""
        for name, row in zip(_TABLES, (job.entry, astuple(job.progress)), strict=True):
            writes.keys[self._prefix(name) + sort_key(job.revision)] = pack([pack(job.revision), pack(row)])

    @property
    def entries_prefix(self) -> bytes:
        """The store prefix of the `entries` table, which also includes retained failed jobs."""
        return self._prefix("entries")

    @staticmethod
    def revision_in(row: bytes) -> bytes:
        return cast("bytes", unpack(split_row(row)[0]))

    def statistics(self, now: int) -> dict[str, Any]:
        """Return the queue's statistics (spec REPLICA-12). `now` is the log's time in milliseconds."""
        counts = self._value("counts")
        oldest = dict(self._oldest())
        pauses = Pauses.of(self._data)
        since = [store_keys.time_of(ready_key) for ready_key in islice(self._unpaused_ready_keys(pauses), 1)]
        unattended = [] if counts["running"] else [max(time, self._value("served")) for time in since]
        failing = [(revision, each) for revision, each in oldest.items() if each.problem]

        def age(times: Sequence[int]) -> float:
            return max(0, now - min(times, default=now)) / 1000

        return {
            **{phase: counts[phase] for phase in ("waiting", "running", "paused")},
            "dead": self._data.count(store_keys.prefix_of(DEAD, self.address)),
            "attempts": self._value("attempts"),
            "failures": self._value("failures"),
            "age": age([*since, *(each.enqueued for each in oldest.values())]),
            "unattended": age(unattended),
            "failing": age(
                [each.enqueued for revision, each in failing if not self._is_paused(revision, pauses)]
            ),
        }

    def _unpaused_ready_keys(self, pauses: Pauses) -> Iterator[bytes]:
        """Iterate over the keys at the front of the ready queue, skipping the jobs of paused actors."""
        prefix = self._prefix("line")
        start = self._data.get(ready_queue_start_key(self.address))
        first_key = prefix + sort_key(start) if start else prefix
        rows = self._data.items(first_key, end_of(prefix))
        ready_keys = (_decoded(row)[0] for _, row in islice(rows, OLDEST_MAX))
        return (ready_key for ready_key in ready_keys if not self._is_paused(ready_key[TIME_BYTES:], pauses))

    def _is_paused(self, revision: bytes, pauses: Pauses) -> bool:
        if not pauses:
            return False
        job = self.find(revision)
        return job is not None and pauses.is_paused(job.entry.actor)

    def oldest(self) -> list[OpenJob]:
        """Return the oldest unfinished jobs, in the order in which they were enqueued."""
        return [job for revision, _ in self._oldest() if (job := self.find(revision))]

    def jobs(self) -> Iterator[OpenJob]:
        """Iterate over all unfinished jobs."""
        return (job for revision, _ in self._rows("progress") if (job := self.find(revision)))

    def find(self, revision: bytes, *, include_failed: bool = False) -> OpenJob | None:
        """Return an unfinished job, or None. `include_failed` also finds failed jobs that are retained."""
        entry, progress = (self._data.get(self._prefix(name) + sort_key(revision)) for name in _TABLES)
        if entry is None or progress is None:
            return None
        job = OpenJob(revision, Entry(*_decoded(entry)[1]), Progress(*_decoded(progress)[1]))
        if job.progress.phase == "failed" and not include_failed:
            return None
        return job

    def _oldest(self) -> Iterator[tuple[bytes, Progress]]:
        rows = ((revision, Progress(*row)) for revision, row in islice(self._rows("progress"), SEARCH_MAX))
        return islice(((revision, each) for revision, each in rows if each.phase != "failed"), OLDEST_MAX)

    def _value(self, name: str) -> Any:
        return unpack(cast("bytes", self._attributes[name]))

    def _prefix(self, table: str) -> bytes:
        return store_keys.table_prefix(self.address, cast("int", self._attributes[table]))

    def _rows(self, table: str) -> Iterator[list[Any]]:
        return (_decoded(row) for _, row in self._data.with_prefix(self._prefix(table)))


_TABLES: Final = ("entries", "progress")


def _decoded(row: bytes) -> list[Any]:
    """Decode a table row into its key and value."""
    return [unpack(part) for part in split_row(row)]


def job_statistics(data: SortedMap, now: int) -> dict[str, dict[str, Any]]:
    """Return the statistics of every job queue, keyed by the wire name of its job class."""
    return {queue.name: queue.statistics(now) for queue in StoredQueue.all_in(data)}

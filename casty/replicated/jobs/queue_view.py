"""Reads a `JobQueue` directly from the store, without running the actor, for operators and backups. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, Literal, NamedTuple, cast

from casty.base.sorted_map import OrderedMap, end_of
from casty.node.status import JobStatistics
from casty.replicated.api.table_keys import sort_key
from casty.replicated.api.table_state import split_row
from casty.replicated.jobs.fair_queue import COUNT_BYTES, KeyState
from casty.replicated.jobs.legacy import read_state
from casty.replicated.jobs.position import Position
from casty.replicated.jobs.queue import ready_queue_start_key
from casty.replicated.jobs.rate_limit import TokenBucket
from casty.replicated.jobs.state import JobState
from casty.replicated.protocol.job_messages import PREFIX, Entry
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS, DEAD, TIMERS, TimerRecord
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import Writes
from casty.serialization.packing import pack, unpack

OLDEST_MAX: Final = 100
"""The maximum number of oldest jobs listed per class, and also of running or retrying jobs."""

SEARCH_MAX: Final = 1000
"""The maximum number of rows scanned when listing jobs. Retained failed jobs are skipped."""

REACTION_MILLIS: Final = 1000
"""How long a queue still counts as throttled after its rate limit allows another attempt.

Workers need a round trip to react. Without this margin, a throttled queue would often seem to lack workers.
"""

type WaitReason = Literal["pause", "key", "rate_limit", "worker", "backoff", "lost_attempt"]
"""What a job is waiting for. "lost_attempt" means that `Failed` is withheld until such an attempt is over."""


class OpenJob(NamedTuple):
    revision: bytes
    entry: Entry
    state: JobState


class KeyBacklog(NamedTuple):
    key: str
    waiting: int
    """The number of jobs waiting for their turn, excluding those that are in backoff or hold a slot."""
    slots: int
    """The number of jobs that count towards `concurrency_per_key`."""


class StoredQueue:
    """A view of one job class's stored queue. Only `jobs` scans the whole backlog."""

    def __init__(self, data: OrderedMap, address: str, record: bytes) -> None:
        self.address = address
        self.name = address.removeprefix(PREFIX)
        """The wire name of the job class."""
        self._data = data
        self._attributes = store_keys.attributes_of(record)

    @classmethod
    def all_in(cls, data: OrderedMap) -> list[StoredQueue]:
        records = data.with_prefix(store_keys.actor_key(PREFIX))
        return [cls(data, key[len(ACTORS) :].decode(), record) for key, record in records]

    @classmethod
    def at(cls, data: OrderedMap, address: str) -> StoredQueue:
        """Return the queue at `address`, which must exist."""
        return cls(data, address, data.get(store_keys.actor_key(address)) or b"")

    def entry_key(self, revision: bytes) -> bytes:
        """Return the store key of the job's row in the `entries` table."""
        return self.entries_prefix + sort_key(revision)

    def write(self, job: OpenJob, writes: Writes) -> None:
        """Add the writes that replace a job's rows."""
        for name, row in zip(_TABLES, (job.entry, job.state.to_row()), strict=True):
            writes.keys[self._prefix(name) + sort_key(job.revision)] = pack([pack(job.revision), pack(row)])

    @property
    def entries_prefix(self) -> bytes:
        """The store prefix of the `entries` table, which also includes retained failed jobs."""
        return self._prefix("entries")

    @staticmethod
    def revision_in(row: bytes) -> bytes:
        return cast("bytes", unpack(split_row(row)[0]))

    def statistics(self, now: int) -> JobStatistics:
        """Return the queue's statistics. `now` is the log's time in milliseconds."""
        counts = self._value("counts")
        states = self._oldest_and_started()
        pauses = Pauses.of(self._data)
        since = [position.since for position in islice(self._unpaused_positions(pauses), 1)]
        bucket = self.bucket()
        # Time spent waiting for the rate limit does not suggest that workers are missing.
        served = max(self._value("served"), bucket.opens if bucket else 0)
        unattended = [] if counts["running"] else [max(time, served) for time in since]
        failing = [(revision, each) for revision, each in states.items() if each.problem]

        def age(times: Sequence[int]) -> float:
            return max(0, now - min(times, default=now)) / 1000

        return {
            "waiting": counts["waiting"],
            "running": counts["running"],
            "paused": counts["paused"],
            "dead": self._data.count(store_keys.prefix_of(DEAD, self.address)),
            "attempts": self._value("attempts"),
            "failures": self._value("failures"),
            "age": age([*since, *(each.enqueued for each in states.values())]),
            "unattended": age(unattended),
            "throttled": int(bool(since) and self.is_throttled(now)),
            "failing": age(
                [each.enqueued for revision, each in failing if not self._is_paused(revision, pauses)]
            ),
        }

    def bucket(self) -> TokenBucket | None:
        """Return the state of the rate limit, or None if the queue has no rate limit."""
        fields = self._value("bucket") if "bucket" in self._attributes else None
        return TokenBucket(*fields) if fields else None

    def is_throttled(self, now: int) -> bool:
        """Return whether the rate limit keeps attempts from starting, or did a moment ago."""
        bucket = self.bucket()
        return bucket is not None and now < bucket.opens + REACTION_MILLIS

    def progress_of(self, job: OpenJob) -> bytes | None:
        """Return a job's encoded progress, or None if it has none."""
        return store_keys.progress_of(self._data, job.revision)

    def wait_reason(self, job: OpenJob, now: int) -> WaitReason | None:
        """Return what a job is waiting for, or None if it is running or has failed."""
        state = job.state
        if state.phase == "failed":
            return None
        if state.phase == "running":
            return None if state.deadline else "lost_attempt"
        if Pauses.of(self._data).is_paused(job.entry.actor):
            return "pause"
        if state.phase == "paused":
            return "backoff"
        if state.position and not state.has_slot and self._is_blocked_by_key(job):
            return "key"
        return "rate_limit" if self.is_throttled(now) else "worker"

    def _is_blocked_by_key(self, job: OpenJob) -> bool:
        """Return whether a job's key has no free slot, or the key's next job is paused."""
        key = self._key_state(job.entry.effective_key)
        if not key.head or 0 < self._value("per_key") <= key.slots:
            return True
        return self._is_paused(Position(key.head).revision, Pauses.of(self._data))

    def largest_backlogs(self, count: int) -> list[KeyBacklog]:
        """Return up to `count` keys with the most waiting jobs, largest first.

        A key is omitted if its only waiting job is ready to start.
        """
        if "ranking" not in self._attributes:
            return []
        backlogs: list[KeyBacklog] = []
        for rank, _ in islice(self._rows("ranking"), count):
            key = rank[COUNT_BYTES:].decode()
            state = self._key_state(key)
            backlogs.append(KeyBacklog(key, state.waiting, state.slots))
        return backlogs

    def _key_state(self, key: str) -> KeyState:
        row = self._data.get(self._prefix("keys") + sort_key(key))
        return KeyState() if row is None else KeyState(*_decoded(row)[1])

    def has_paused_jobs(self, pauses: Pauses) -> bool:
        """Return whether a paused job is at the front of the ready queue, where such jobs collect."""
        rows = islice(self._data.with_prefix(self._prefix("line")), OLDEST_MAX)
        return any(self._is_paused(Position(_decoded(row)[0]).revision, pauses) for _, row in rows)

    def _unpaused_positions(self, pauses: Pauses) -> Iterator[Position]:
        """Iterate over the positions at the front of the ready queue, skipping the jobs of paused actors."""
        prefix = self._prefix("line")
        start = self._data.get(ready_queue_start_key(self.address))
        first_key = prefix + sort_key(start) if start else prefix
        rows = self._data.items(first_key, end_of(prefix))
        positions = (Position(_decoded(row)[0]) for _, row in islice(rows, OLDEST_MAX))
        return (position for position in positions if not self._is_paused(position.revision, pauses))

    def _is_paused(self, revision: bytes, pauses: Pauses) -> bool:
        if not pauses:
            return False
        job = self.find(revision)
        return job is not None and pauses.is_paused(job.entry.actor)

    def oldest_and_started(self) -> list[OpenJob]:
        """Return the oldest unfinished jobs and those that are running or retrying, oldest first."""
        return self._find_all(self._oldest_and_started())

    def started(self, count: int) -> list[OpenJob]:
        """Return up to `count` jobs that are running or retrying, oldest first."""
        return self._find_all(revision for revision, _ in islice(self._started(), count))

    def _find_all(self, revisions: Iterable[bytes]) -> list[OpenJob]:
        return [job for job in map(self.find, sorted(revisions)) if job is not None]

    def jobs(self) -> Iterator[OpenJob]:
        """Iterate over all unfinished jobs."""
        return (job for revision, _ in self._rows("progress") if (job := self.find(revision)))

    def find(self, revision: bytes, *, include_failed: bool = False) -> OpenJob | None:
        """Return an unfinished job, or None. `include_failed` also finds failed jobs that are retained."""
        entry, progress = (self._data.get(self._prefix(name) + sort_key(revision)) for name in _TABLES)
        if entry is None or progress is None:
            return None
        job = OpenJob(revision, Entry(*_decoded(entry)[1]), read_state(_decoded(progress)[1]))
        if job.state.phase == "failed" and not include_failed:
            return None
        return job

    def _oldest(self) -> Iterator[tuple[bytes, JobState]]:
        rows = ((revision, read_state(row)) for revision, row in islice(self._rows("progress"), SEARCH_MAX))
        return islice(((revision, each) for revision, each in rows if each.phase != "failed"), OLDEST_MAX)

    def _started(self) -> Iterator[tuple[bytes, JobState]]:
        """Iterate over running and retrying jobs, which are found through their timers.

        The latest timer comes first, because the jobs that have failed most often back off the longest.
        """
        prefix = store_keys.prefix_of(TIMERS, self.address)
        states = self._prefix("progress")
        for key, value in islice(self._data.items(prefix, end_of(prefix), reverse=True), SEARCH_MAX):
            message = cast("list[Any]", unpack(TimerRecord.decode(key, value).message))
            if message[0] != "due":  # the rate limit's timer
                continue
            row = self._data.get(states + sort_key(message[1]))
            if row is None:
                continue
            revision, fields = _decoded(row)
            state = read_state(fields)
            if state.phase != "failed":
                yield revision, state

    def _oldest_and_started(self) -> dict[bytes, JobState]:
        # Keys take turns, so a failing job can be much younger than another key's backlog.
        return dict(self._oldest()) | dict(islice(self._started(), OLDEST_MAX))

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


def job_statistics(data: OrderedMap, now: int) -> dict[str, JobStatistics]:
    """Return the statistics of every job queue, keyed by the wire name of its job class."""
    return {queue.name: queue.statistics(now) for queue in StoredQueue.all_in(data)}

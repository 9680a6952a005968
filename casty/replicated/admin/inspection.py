"""Read-only reports on the store, shared by `casty actors` and the web page (spec REPLICA-12). Pure.

Values stay encoded, so no application code runs.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from casty.base.sorted_map import OrderedMap, end_of
from casty.node.status import OutboxCounts
from casty.raft.types import Millis
from casty.replicated.api.table_state import split_row
from casty.replicated.jobs.queue_view import OpenJob, StoredQueue, job_statistics
from casty.replicated.protocol import job_messages
from casty.replicated.protocol.lease_messages import PREFIX as LEASES
from casty.replicated.store import ids
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import (
    ACTORS,
    DEAD,
    JOBS,
    OUTBOX,
    TIMERS,
    Channel,
    DeadLetterRecord,
    OutboxMessage,
    TimerRecord,
)
from casty.replicated.store.pauses import Pauses
from casty.replicated.store.state_machine import REVISION_BYTES
from casty.serialization.packing import unpack

VALUE_BYTES_MAX: Final = 16_384
"""The largest value that a listing shows, in bytes. For larger values, only the size is shown."""

ATTRIBUTE_BYTES_MAX: Final = 64 * VALUE_BYTES_MAX
"""The largest attribute that the report on one actor shows, in bytes."""

DEAD_LETTER_PREFIX: Final = "d"
"""The prefix that distinguishes a dead letter's id from the id of the timer that produced the letter."""

PAGE_SIZE = 1000
"""The number of keys in one page, which is read in one step of the scheduler."""

ITEMS_MAX: Final = 100
"""The maximum length of each list in a report."""

BACKLOGS_MAX: Final = 10
"""The maximum number of job keys whose backlog is listed."""

CHANNELS_MAX: Final = 10_000
"""The maximum number of channels that are searched for the oldest messages."""

QUEUE_TIMERS: Final = TIMERS + job_messages.PREFIX.encode()
"""The key prefix of the timers that job queues use internally."""

type Report = dict[str, Any]
"""The reply to a read-only operation of `$replicas`."""

type Item = dict[str, Any]
"""A timer, message, dead letter or job, with the fields of spec REPLICA-12 and those of its kind."""


@dataclass(frozen=True)
class Listing[T]:
    """Key ranges of the store that can be counted and paginated without decoding the skipped entries."""

    data: OrderedMap
    ranges: Sequence[tuple[bytes, bytes]]
    decode: Callable[[bytes, bytes], T]

    def count(self) -> int:
        return sum(self.data.count_range(start, stop) for start, stop in self.ranges)

    def page(self, limit: int, offset: int = 0) -> Iterator[T]:
        """Lazily decode up to `limit` entries, after skipping `offset` entries."""
        for key, value in islice(self._entries_from(offset), limit):
            yield self.decode(key, value)

    def _entries_from(self, offset: int) -> Iterator[tuple[bytes, bytes]]:
        for start, stop in self.ranges:
            size = self.data.count_range(start, stop)
            if offset < size:
                yield from self.data.items(self.data.key_at(start, offset), stop)
            offset = max(0, offset - size)


def _ranges(*prefixes: bytes) -> list[tuple[bytes, bytes]]:
    return [(prefix, end_of(prefix)) for prefix in prefixes]


def actor_types(data: OrderedMap) -> list[str]:
    """Return the application's actor types that have stored actors, visiting at most two keys per type."""
    names: set[str] = set()
    key = data.first(ACTORS)
    while key is not None:
        head, slash, _ = key.partition(b"/")
        names.add(head.removeprefix(ACTORS).decode())
        # "cart-item/1" sorts between "cart" and "cart/1", so only a key with a slash allows a jump.
        if slash:
            key = data.first(ACTORS, end_of(head + slash))
        else:
            key = data.first(ACTORS, key + b"\0")
    return sorted(names.difference(store_keys.BUILT_IN))


def actor_counts(data: OrderedMap) -> dict[str, int]:
    """Return the number of stored actors of each of the application's actor types."""
    return {name: actors(data, name).count() for name in actor_types(data)}


def actors(data: OrderedMap, name: str, prefix: str = "") -> Listing[tuple[str, bytes]]:
    """List the address and record of each actor that has the type `name` and a key starting with `prefix`."""
    ranges = store_keys.ranges_with(ACTORS, name, prefix)
    return Listing(data, ranges, lambda key, record: (key.removeprefix(ACTORS).decode(), record))


def table_rows(data: OrderedMap, address: str, table: int) -> Listing[list[bytes | int]]:
    """List the `[key, value]` pairs of one of an actor's tables."""
    ranges = _ranges(store_keys.table_prefix(address, table))
    return Listing(data, ranges, lambda _, row: [value_or_size(part) for part in split_row(row)])


def timers(data: OrderedMap, address: str) -> Listing[Item]:
    """List an actor's timers, earliest first."""

    def decode(key: bytes, value: bytes) -> Item:
        timer = TimerRecord.decode(key, value)
        return timer_item(timer) | {"interval": timer.interval}

    return Listing(data, _ranges(store_keys.prefix_of(TIMERS, address)), decode)


def dead_letters(data: OrderedMap, address: str) -> Listing[Item]:
    """List the dead letters addressed to an actor or job queue, followed by the actor's failed jobs."""
    queues = [queue.address for queue in StoredQueue.all_in(data) if queue.address != address]
    failed_jobs = [Channel(queue, address).prefix(DEAD) for queue in queues]
    return Listing(data, _ranges(store_keys.prefix_of(DEAD, address), *failed_jobs), _letter_item)


def all_dead_letters(data: OrderedMap) -> Listing[Item]:
    """List every dead letter. Failed jobs come last, because they are also listed under their class."""
    jobs = DEAD + job_messages.PREFIX.encode()
    return Listing(data, [(DEAD, jobs), (end_of(jobs), end_of(DEAD)), *_ranges(jobs)], _letter_item)


def failed_job(data: OrderedMap, queue: str, address: str, revision: bytes) -> Item | None:
    """Return the dead letter of a job that the actor at `address` enqueued, if there is one."""
    key = Channel(queue, address).prefix(DEAD) + revision
    value = data.get(key)
    return None if value is None else _letter_item(key, value)


def actor_jobs(data: OrderedMap, address: str, now: Millis) -> Listing[Item]:
    """List the jobs whose outcome an actor has not received yet, oldest first."""

    def decode(key: bytes, value: bytes) -> Item:
        revision = key[-REVISION_BYTES:]
        queue = value.decode()
        item = {
            "id": store_keys.id_of(revision),
            "class": queue.removeprefix(job_messages.PREFIX),
            "sender": address,
        }
        record = data.get(store_keys.actor_key(queue))
        if record:
            stored = StoredQueue(data, queue, record)
            job = stored.find(revision)
            if job is not None:
                return job_item(stored, job, now)
        if failed_job(data, queue, address, revision) is not None:
            return item | {"phase": "dead"}
        return item | {"phase": "outbox"}

    return Listing(data, _ranges(store_keys.prefix_of(JOBS, address)), decode)


def queued_jobs(data: OrderedMap, queue: StoredQueue, now: Millis) -> Listing[Item]:
    """List the jobs in a queue, oldest first.

    This includes failed jobs that are retained in case a worker reports a late result.
    """

    def decode(_: bytes, row: bytes) -> Item:
        job = queue.find(queue.revision_in(row), include_failed=True)
        assert job is not None, "every entry has a progress row"
        return job_item(queue, job, now)

    return Listing(data, _ranges(queue.entries_prefix), decode)


def _letter_item(key: bytes, value: bytes) -> Item:
    letter = DeadLetterRecord.decode(value)
    return message_item(key, letter) | {"id": DEAD_LETTER_PREFIX + store_keys.id_of(key), "error": letter.error}


def message_item(key: bytes, stored: OutboxMessage | DeadLetterRecord) -> Item:
    fields: Item = {"id": store_keys.id_of(key), "time": stored.time, "message": value_or_size(stored.message)}
    channel = Channel.of(key)
    enqueued = job_messages.enqueue_in(channel.receiver, stored.message)
    if enqueued is not None:
        _, entry = enqueued
        fields |= {"message": value_or_size(entry.job), "job_id": ids.text_of(entry.id)}
    return fields | channel._asdict()


def backlogs(queue: StoredQueue) -> list[Item]:
    """List the keys that have the most waiting jobs, largest backlog first."""
    return [backlog._asdict() for backlog in queue.largest_backlogs(BACKLOGS_MAX)]


def job_item(queue: StoredQueue, job: OpenJob, now: Millis) -> Item:
    revision, entry, progress = job
    reported = queue.progress_of(job)
    return {
        "id": store_keys.id_of(revision),
        "time": progress.enqueued,
        "message": value_or_size(entry.job),
        "job_id": ids.text_of(entry.id),
        "sender": entry.actor,
        "class": queue.name,
        "key": entry.effective_key,
        "reason": queue.wait_reason(job, now),
        "progress": None if reported is None else value_or_size(reported),
        "phase": progress.phase,
        "attempts": progress.attempts,
        "age": max(0, now - progress.enqueued) / 1000,
        "error": progress.problem,
    }


def timer_item(timer: TimerRecord) -> Item:
    fields = {
        "id": store_keys.id_of(timer.revision),
        "time": timer.time,
        "message": value_or_size(timer.message),
    }
    return fields | Channel(timer.address, timer.address)._asdict()


def value_or_size(value: bytes, limit: int = VALUE_BYTES_MAX) -> bytes | int:
    return value if len(value) <= limit else len(value)


def outbox_counts(data: OrderedMap) -> OutboxCounts:
    """Count outbox messages, timers and dead letters, without reading them."""
    return {
        "waiting": data.count(OUTBOX),
        "timers": data.count(TIMERS) - data.count(QUEUE_TIMERS),
        "dead": data.count(DEAD),
    }


def lease_report(data: OrderedMap, prefix: str) -> Report:
    """Count the leases whose name starts with `prefix`, and describe the first ones."""
    head = store_keys.actor_key(LEASES)
    leases: list[Item] = []
    for key, record in islice(data.with_prefix(head + prefix.encode()), ITEMS_MAX):
        state: dict[str, Any] = store_keys.attributes_of(record)
        fields = {name: unpack(state[name]) for name in ("holder", "token", "millis")}
        leases.append({"name": key[len(head) :].decode(), **fields})
    return {"leases": leases, "count": data.count(head + prefix.encode())}


def key_page(data: OrderedMap, name: str, prefix: str, after: str | None) -> Report:
    """Return one page of actor keys for the actor type `name`.

    Only keys that start with `prefix` and are greater than the `after` argument are included.
    """
    head = store_keys.actor_key(f"{name}/")
    first = head + prefix.encode()
    if after is None:
        start = first
    else:
        start = max(first, head + after.encode() + b"\0")
    keys = [key[len(head) :].decode() for key, _ in islice(data.items(start, end_of(first)), PAGE_SIZE)]
    has_empty_key = after is None and not prefix and data.get(store_keys.actor_key(name)) is not None
    return {"keys": ["", *keys] if has_empty_key else keys}


def actor_report(data: OrderedMap, address: str, now: Millis) -> Report:
    """Describe an actor's state, timers, jobs and dead letters.

    The report's version field is None if the actor has no stored state.
    """
    if not store_keys.is_address(address):
        return {"version": None}
    record = data.get(store_keys.actor_key(address))
    letters = dead_letters(data, address)
    # An actor whose first message failed has a dead letter, but no record.
    if record is None and not letters.count():
        return {"version": None}
    actor_timers = timers(data, address)
    jobs = actor_jobs(data, address, now)
    return {
        "version": store_keys.id_of(store_keys.version_of(record)) if record else None,
        "attributes": _attributes(data, address, record) if record else {},
        "timers": list(actor_timers.page(ITEMS_MAX)),
        "timer_count": actor_timers.count(),
        "jobs": list(jobs.page(ITEMS_MAX)),
        "job_count": jobs.count(),
        "letters": list(letters.page(ITEMS_MAX)),
        "letter_count": letters.count(),
    }


def _attributes(data: OrderedMap, address: str, record: bytes) -> Report:
    attributes: Report = {}
    for name, stored in store_keys.attributes_of(record).items():
        if isinstance(stored, bytes):
            attributes[name] = value_or_size(stored, ATTRIBUTE_BYTES_MAX)
        else:
            rows = table_rows(data, address, stored)
            attributes[name] = {"size": rows.count(), "rows": list(rows.page(ITEMS_MAX))}
    return attributes


def outbox_report(
    data: OrderedMap, timer_problems: Mapping[bytes, str], channel_problems: Mapping[bytes, str]
) -> Report:
    """List waiting messages, blocked timers and dead letters.

    The mappings give the reason why the leader cannot deliver a timer or a channel, by its key in the store.
    """
    letters = list(all_dead_letters(data).page(ITEMS_MAX))
    waiting = sorted(
        [*_blocked_timers(data, timer_problems), *_channels(data, channel_problems)],
        key=lambda item: (not item["problem"], item["time"]),
    )
    return {"channels": waiting[:ITEMS_MAX], "letters": letters}


def job_report(data: OrderedMap, name: str | None, now: Millis) -> Report:
    """Return the statistics of every job class, and the jobs and backlogs of the class called `name`."""
    answer: Report = {"classes": job_statistics(data, now), "jobs": [], "backlogs": [], "letters": []}
    for queue in StoredQueue.all_in(data):
        if queue.name == name:
            answer["jobs"] = [job_item(queue, job, now) for job in queue.oldest_and_started()]
            answer["backlogs"] = backlogs(queue)
            answer["letters"] = list(dead_letters(data, queue.address).page(ITEMS_MAX))
    return answer


def _blocked_timers(data: OrderedMap, problems: Mapping[bytes, str]) -> list[Item]:
    """List the timers that cannot be delivered, each with the reason."""
    first = islice(problems.items(), ITEMS_MAX)
    found = [(TimerRecord.find(key, data.get), problem) for key, problem in first]
    return [timer_item(each) | {"timer": True, "size": 1, "problem": why} for each, why in found if each]


def _channels(data: OrderedMap, problems: Mapping[bytes, str]) -> list[Item]:
    """List the first message of each outbox channel: blocked channels first, then oldest first."""
    pauses = Pauses.of(data)
    prefixes = dict.fromkeys(islice(problems, ITEMS_MAX))
    start = OUTBOX
    while len(prefixes) < CHANNELS_MAX and (key := data.first(OUTBOX, start)) is not None:
        if key in problems:
            prefixes[key] = None
        else:
            prefixes[key[:-REVISION_BYTES]] = None
        start = end_of(key[:-REVISION_BYTES])
    firsts = ((prefix, key) for prefix in prefixes if (key := data.first(prefix)))

    def urgency(first: tuple[bytes, bytes]) -> tuple[bool, int]:
        prefix, key = first
        return prefix not in problems, store_keys.time_of(data.get(key) or b"")

    return [
        message_item(key, OutboxMessage.decode(data.get(key) or b""))
        | {"timer": False, "size": data.count(prefix), "problem": problems.get(prefix, "")}
        | {"held": pauses.is_paused(store_keys.address_in(key))}
        for prefix, key in sorted(firsts, key=urgency)[:ITEMS_MAX]
    ]

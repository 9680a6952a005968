"""Visits the records of a store, and collects those that this version cannot decode (ACTOR-96).

A scan is a generator that yields after each short step, so its caller decides when it runs. The store may
change between steps.
"""

import re
from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import Final
from zlib import crc32

from casty.base.sorted_map import KEY_BYTES, OrderedMap, SortedMap, end_of
from casty.node.status import Finding
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.protocol.job_messages import PREFIX as QUEUES
from casty.replicated.store import cursor
from casty.replicated.store.keys import ACTORS, DEAD, IDEMPOTENCY, OUTBOX, ROWS, TIMERS
from casty.replicated.store.pending import View
from casty.replicated.upgrades.fingerprints import ChangedClasses
from casty.replicated.upgrades.policy import Plan
from casty.replicated.upgrades.scanner import KINDS, StaleIndexError, StoreScanner

SEARCH_BYTES: Final = 64 << 10
"""How many bytes a scan for changed classes searches before letting other work run."""

SAMPLE_BYTES: Final = 1 << 20
"""The size after which a sample takes no more records from one end of a key range."""

EXAMPLES_MAX: Final = 3
EXAMPLE_LENGTH: Final = 1000
"""The number and maximum length of the sample errors kept for each actor type and kind of record."""

UNREADABLE_KEYS_MAX = 50_000
"""The number of unreadable records whose keys are kept, for each actor type and kind of record."""

POSITION_BYTES_MAX: Final = 512
"""The length to which the key of a table row is cut when it only serves as a position to resume from."""

_TYPE_PREFIX: Final = re.compile(rb"[^/\0]*[/\0]")
_QUEUE_ROWS: Final = ROWS + QUEUES.encode()


class Scan:
    """Tries to decode stored records with this application version, and collects those that fail.

    The decoded and the unreadable records are counted by actor type and kind of record.

    During a scan, a job or timer can turn into a message, and a message into a dead letter. A full scan visits
    these kinds in that order, so that it misses no record that moves.

    Args:
        scanner: Decodes each record.
        ignored: The CRCs of the keys of records to skip.
        only_indexes: Count a record as failed only if its stored index entries differ from the computed ones.
    """

    def __init__(
        self, scanner: StoreScanner, ignored: Iterable[int] = (), *, only_indexes: bool = False
    ) -> None:
        self.only_indexes = only_indexes
        self.has_stale_index = False
        self.read = Counter[tuple[str, str]]()
        self.failed = Counter[tuple[str, str]]()
        self.examples: dict[tuple[str, str], list[str]] = {}
        self.keys = SortedMap()
        """Maps the key of each unreadable record to the position in it from which decoding failed.

        A position is the record's own key, or that of a table row. This is not a dict, whose resizing could
        block the event loop.
        """
        self._scanner = scanner
        self._ignored = frozenset(ignored)
        self._visited_keys = 0
        self._total_keys = 0

    @property
    def percent(self) -> int:
        """The progress of `read_all` or `read_changed`, as a percentage of the keys to visit."""
        return 100 * self._visited_keys // max(1, self._total_keys, self._visited_keys)

    def failures(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key of each unreadable record, in order, with the key at which decoding failed.

        The second key is the record's own, or that of one of its table rows.
        """
        return self.keys.items(b"", b"\xff")

    def read_plan(self, view: View, plan: Plan) -> Iterator[None]:
        """Decode the stored records that `plan` selects, yielding between steps so that other work can run."""
        for changes, sample_size in plan:
            if sample_size is not None:
                yield from self.read_sample(view, changes, sample_size)
            elif changes is not None:
                yield from self.read_changed(view, changes)
            else:
                yield from self.read_all(view)

    def read_all(self, view: View) -> Iterator[None]:
        """Try to decode every stored record, yielding between steps so that other work can run."""
        jobs = [queue.entries_prefix for queue in StoredQueue.all_in(view.data)]
        for key, _ in self._visit(view, [ACTORS, IDEMPOTENCY, *jobs, TIMERS, OUTBOX, DEAD]):
            yield from self.read_record(view, key)

    def read_changed(self, view: View, changes: ChangedClasses) -> Iterator[None]:
        """Decode the stored records that involve a class in `changes`, yielding between steps."""
        searched = 0
        last_owner = b""
        for key, value in self._visit(view, [ACTORS, IDEMPOTENCY, ROWS, TIMERS, OUTBOX, DEAD]):
            searched += KEY_BYTES + len(value)
            if searched >= SEARCH_BYTES:
                searched = 0
                yield
            if not changes.affects(key, value):
                continue
            if not key.startswith(ROWS):
                yield from self.read_record(view, key)
                continue
            # A row is read with its actor or job: once, and only if that is not selected by its own record.
            yield
            owner = self._scanner.subject(view.data, key)
            if owner is not None and (owner.key == key or owner.key != last_owner):
                last_owner = owner.key
                record = view.data.get(owner.key) or b""
                if owner.key == key or not changes.affects(owner.key, record):
                    yield from self.read_record(view, owner.key)

    def _visit(self, view: View, prefixes: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values under each prefix in turn, and update `percent`."""
        self._total_keys = sum(map(view.data.count, prefixes))
        self._visited_keys = 0
        for prefix in prefixes:
            for item in cursor.items(view, prefix):
                yield item
                self._visited_keys += 1

    def read_sample(self, view: View, changes: ChangedClasses | None, size: int) -> Iterator[None]:
        """Sample up to `size` records of each actor type and kind, and decode those that `changes` affects.

        If `changes` is None, the whole sample is decoded, as sampled jobs always are. Table rows are sampled as
        a kind of their own. This yields between steps so that other work can run.
        """
        # A job's result is in another row than the job, so one row cannot show whether a job is affected.
        for queue in list(StoredQueue.all_in(view.data)):
            prefix = queue.entries_prefix
            for key, _ in _both_ends(view.data, prefix, end_of(prefix), size):
                yield from self.read_record(view, key)
        for start, stop in _ranges_by_type(view):
            yield
            if start.startswith(_QUEUE_ROWS):
                continue
            decoded_until = b""
            for key, value in _both_ends(view.data, start, stop, size):
                if key < decoded_until or not (changes is None or changes.affects(key, value)):
                    continue
                next_row = yield from self.read_record(view, key, max_steps=1)
                if key.startswith(ROWS):
                    decoded_until = next_row or end_of(key[: key.index(b"\0") + 1])

    def read_failures(self, view: View, failures: Iterable[tuple[bytes, bytes]]) -> Iterator[None]:
        """Retry the records that an earlier scan could not decode, each from the position where it failed."""
        for key, position in failures:
            yield from self.read_record(view, key, start=position)

    def read_record(
        self, view: View, key: bytes, *, start: bytes | None = None, max_steps: int | None = None
    ) -> Generator[None, None, bytes | None]:
        """Try to decode one stored record and its table rows, yielding between steps.

        A failure is added to this scan's results, not raised. A record is skipped if it no longer exists, has
        already failed, or is among those that the scan ignores.

        Args:
            view: The store.
            key: The key of the record, or of one of its table rows.
            start: The store key at which to resume decoding an actor's rows. Defaults to `key`.
            max_steps: The number of steps after which to stop early, or None for no limit.

        Returns:
            The key of the next row to decode if it stopped early, and otherwise None.
        """
        yield
        scanner = self._scanner
        subject = scanner.subject(view.data, key)
        if subject is None or (self.failed and self.keys.get(subject.key) is not None):
            return None
        if self._ignored and crc32(subject.key) in self._ignored:
            return None
        group = subject.name, subject.kind
        self.read[group] += 1
        position = start or key
        steps = 0
        try:
            while (next_row := scanner.read(view, subject, position)[0]) is not None:
                if next_row != position:  # otherwise the step has timed out, and gets another try
                    steps += 1
                if steps == max_steps:
                    return next_row
                position = next_row
                yield
                if scanner.subject(view.data, subject.key) is None:
                    break  # deleted in the meantime
        except UnreadableError as error:
            if isinstance(error, StaleIndexError):
                self.has_stale_index = True
            elif self.only_indexes:
                return None
            self._add_failure(group, subject.key, position, str(error))
        return None

    def _add_failure(self, group: tuple[str, str], key: bytes, position: bytes, text: str) -> None:
        if self.failed[group] < UNREADABLE_KEYS_MAX:
            if position != key:
                position = position[:POSITION_BYTES_MAX]
            self.keys.set(key, position)
        self.failed[group] += 1
        examples = self.examples.setdefault(group, [])
        example = text[:EXAMPLE_LENGTH]
        if len(examples) < EXAMPLES_MAX and example not in examples:
            examples.append(example)


def _ranges_by_type(view: View) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key range of each stored actor type and kind of record, with one seek for each."""
    for space in KINDS:
        stop = space
        while (start := view.data.first(space, stop)) is not None:
            prefix = _TYPE_PREFIX.match(start)
            # The key of an actor whose address is just its type has no separator.
            stop = start + b"\0" if prefix is None else end_of(prefix[0])
            yield start, stop


def _both_ends(data: OrderedMap, start: bytes, stop: bytes, count: int) -> list[tuple[bytes, bytes]]:
    """Return up to `count` keys and values, half from each end of the key range from `start` to `stop`.

    The ends often hold the oldest and the newest records, which makes them a good sample. Each half stops early
    once its values reach `SAMPLE_BYTES`.
    """
    items: dict[bytes, bytes] = {}
    for reverse in (False, True):
        size = 0
        for key, value in islice(data.items(start, stop, reverse=reverse), count // 2):
            items[key] = value
            size += len(value)
            if size >= SAMPLE_BYTES:
                break
    return sorted(items.items())


def describe_unreadable(finding: Finding) -> str:
    """Describe a group of unreadable records, for example "2 of the actors of 'order' (Order): ..."."""
    owner = repr(finding["name"])
    if finding["class"]:
        owner += f" ({finding['class']})"
    return f"{finding['count']:,} of the {finding['kind']} of {owner}: {finding['example']}"

"""`casty backup verify`: check a backup file offline and summarize its contents."""

import operator
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

from casty.archive.stamps import LogStamp
from casty.base.addresses import actor_type_of
from casty.base.sorted_map import OrderedMap, end_of
from casty.base.text import in_units, printable
from casty.cli.admin.progress import ProgressLine
from casty.cli.output import say
from casty.cluster.backup_file import open_backup
from casty.errors import UnusableStorageError
from casty.monitoring.formatting import counted
from casty.raft_host.apply.sessions import Sessions
from casty.raft_host.apply.snapshot_format import Extent, read_chunks, split_sessions
from casty.replicated.admin.inspection import outbox_counts
from casty.replicated.execution.idempotency import IdempotencyRecord
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.protocol import job_messages
from casty.replicated.protocol.lease_messages import PREFIX
from casty.replicated.store.change_index import FeedState
from casty.replicated.store.index_keys import decode_reverse_entry, stored_indexes
from casty.replicated.store.keys import (
    ACTORS,
    DEAD,
    IDEMPOTENCY,
    INDEX_ENTRIES,
    OUTBOX,
    SESSIONS,
    TIMERS,
    DeadLetterRecord,
    OutboxMessage,
    TimerRecord,
    actor_key,
)
from casty.storage import snapshots


def verify(path: Path) -> int:
    """Print a summary of a backup. Raises OSError if the file is unreadable or corrupt."""
    try:
        with ProgressLine() as line:
            snapshot, data, time, callback, stamp = open_backup(path, line.show_bytes)
            of_callback = [] if callback is None else list(_callback_lines(path, callback, stamp))
            stored = list(_actor_lines(data, line))
        last = _date(time / 1000) if time else "none"
    except (ValueError, TypeError, LookupError, OverflowError) as error:
        raise UnusableStorageError(
            f"{path}: the checksums match, but the content is invalid: {error}"
        ) from None
    cluster = snapshot.configuration
    lines = [
        f"{path.name} is intact: the state after entry {snapshot.last_included_index:,}",
        f"file: {in_units(path.stat().st_size)}, modified {_date(path.stat().st_mtime)}",
        f"last write of a replicated actor: {last}",
        f"cluster: {cluster.cluster_id.hex()}, voters {', '.join(each.node_id for each in cluster.voters)}",
        *of_callback,
        *stored,
        f"leases: {data.count(actor_key(PREFIX)):,}, sessions: {data.count(SESSIONS):,}",
    ]
    say(*map(printable, lines))
    return 0


def _callback_lines(path: Path, state: Extent, stamp: LogStamp) -> Iterator[str]:
    """Summarize the apply callback's state. Raises ValueError or TypeError if its sessions are malformed."""
    read = snapshots.data_reader(path)
    sessions, own = split_sessions(read, state)
    yield f"apply callback: {in_units(own.size)}"
    if sessions.size:
        Sessions(operator.eq).load(read_chunks(read, *sessions))
        yield f"last command: {_date(stamp.time / 1000)}, version {stamp.version}"
        yield f"sessions and idempotency keys of execute: {in_units(sessions.size)}"


def _actor_lines(data: OrderedMap, line: ProgressLine) -> Iterator[str]:
    """Summarize the stored actors. Raises ValueError, TypeError or LookupError for a malformed record."""
    checked = 0
    total = sum(map(data.count, (ACTORS, INDEX_ENTRIES, TIMERS, OUTBOX, DEAD, IDEMPOTENCY)))

    def records(space: bytes) -> Iterator[tuple[bytes, bytes]]:
        nonlocal checked
        for keys, values in data.parts(space, end_of(space)):
            yield from zip(keys, values, strict=True)
            checked += len(keys)
            line.show(f"decoding: {checked:,} of {total:,} records", checked, total)

    names = Counter(actor_type_of(key[1:].decode()) for key, _ in records(ACTORS))
    for name, count in names.items():
        if name + "/" not in (PREFIX, job_messages.PREFIX):
            feed = "" if FeedState.find(data, name) is None else ", with a change feed"
            yield f"replicated actors {name!r}: {count:,}{feed}"
    yield from _index_lines(data, records)
    for queue in StoredQueue.all_in(data):
        yield f"unfinished jobs {queue.name!r}: {sum(1 for _ in queue.jobs()):,}"
    for key, value in records(TIMERS):
        TimerRecord.decode(key, value)
    for space, decode in (
        (OUTBOX, OutboxMessage.decode),
        (DEAD, DeadLetterRecord.decode),
        (IDEMPOTENCY, IdempotencyRecord.decode),
    ):
        for _, value in records(space):
            decode(value)
    outbox = outbox_counts(data)
    counts = [
        counted(outbox["waiting"], "waiting message"),
        counted(outbox["dead"], "dead letter"),
        counted(outbox["timers"], "timer"),
    ]
    yield f"outbox: {', '.join(counts)}"
    yield f"idempotency keys: {data.count(IDEMPOTENCY):,}"


def _index_lines(data: OrderedMap, records: Callable[[bytes], Iterator[tuple[bytes, bytes]]]) -> Iterator[str]:
    """Summarize the secondary indexes. Raises ValueError if their keys contradict each other.

    Args:
        data: The backup's store.
        records: Yields the keys and values that have a given prefix.
    """
    orphans = data.count(INDEX_ENTRIES)
    for keys, state in stored_indexes(data):
        entries = 0
        size = 0
        # Each entry is stored once by value and listed once by actor. Summing the hashes compares the two
        # sets in one sequential read.
        difference = 0
        for key, value in records(keys.prefix):
            orphans -= 1
            size += len(key) + len(value)
            if key.startswith(keys.reverse_entries):
                owner = key.removeprefix(keys.reverse_entries)
                difference -= sum(
                    hash(keys.entry_prefix(values) + owner) for values in decode_reverse_entry(value)
                )
            else:
                entries += 1
                difference += hash(key)
        if difference:
            raise ValueError(f"the entries of the index {keys} differ from those listed for its actors")
        kind = "unique index" if state.is_unique else "index"
        progress = "" if state.is_complete else ", not built yet"
        noun = "entry" if entries == 1 else "entries"
        yield f"{kind} {str(keys)!r}: {entries:,} {noun}, {in_units(size)}{progress}"
    if orphans:
        raise ValueError(f"the store has {counted(orphans, 'key')} of an index that does not exist")


def _date(seconds: float) -> str:
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"

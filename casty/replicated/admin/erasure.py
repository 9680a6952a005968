"""Purges the remaining copies of deleted data from the store, on the leader (spec ERASE-1).

Deleting an actor leaves traces in stored replies, idempotency records and tombstones. To remove them:

1. The leader reads the keys that may hold traces, then waits briefly so that clients can receive their replies
   and change feeds their tombstones.
2. It erases the traces that it has read, a few keys at a time. Anything written since is kept. In a large
   store, these two steps are repeated for one window of keys after another.
3. It writes an `ErasureWatermark` with the log index from which the store is clean.
4. Each member sees the watermark and deletes its older files (`file_erasure.py`).

Erasing a reply must never let a message run twice, so sessions keep their sequence numbers and idempotency
keys keep an emptied record.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple, cast

from casty.base.addresses import is_reserved
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.sorted_map import KEY_BYTES, OrderedMap
from casty.errors import CastyError, NotExecutedError
from casty.node.node import Node
from casty.raft.types import Index, Millis
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.idempotency import IdempotencyRecord
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline
from casty.replicated.protocol import job_messages
from casty.replicated.store import change_index, cursor
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import (
    CHANGES,
    DEAD,
    DUE,
    ERASURE,
    EXPIRY,
    IDEMPOTENCY,
    OUTBOX,
    REPLIES,
    Channel,
)
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import TIME_BYTES, Store, Writes
from casty.serialization.packing import pack, unpack

logger = logger_of(__name__)

GRACE_SECONDS: Final = 2.0
"""The delay before an erasure, which lets connected clients receive pending replies and deletions."""

WINDOW_BYTES = 16 << 20
"""The memory used for keys and values that have been read and are waiting to be erased."""


class ErasureWatermark(NamedTuple):
    """The stored record of the most recent erasure."""

    began: Millis
    clean_index: Index
    """From this log index on, the store has no trace of data that was deleted before the erasure."""

    @classmethod
    def find(cls, data: OrderedMap) -> ErasureWatermark | None:
        value = data.get(ERASURE)
        if value is None:
            return None
        return cls(*cast("list[Any]", unpack(value)))


type Erase = Callable[[bytes, bytes], Writes | None]
"""Given a key and its value, returns the writes that erase it, or None to keep it."""


class Erasure:
    """Runs one erasure at a time, on an operator's request or on the `erase_every` schedule."""

    def __init__(
        self, node: Node, pipeline: Pipeline, store: Store, executor: Executor, now: Callable[[], int]
    ) -> None:
        self._node = node
        self._pipeline = pipeline
        self._store = store
        self._executor = executor
        self._now = now
        self._log = LimitedLogger(logger, node.log_limiter)
        self._running = asyncio.Lock()
        self._retained = Counter[str]()
        """The number of items, by kind, that belong to deleted actors but cannot be erased yet."""
        self.scanned_keys = 0
        """The progress of the latest erasure."""
        node.on_tick(self._tick)

    def _tick(self) -> None:
        every = self._node.options.erase_every
        if every is not None and self._pipeline.is_ready and not self._running.locked():
            watermark = ErasureWatermark.find(self._pipeline.pending.data)
            if watermark is None or self._now() >= watermark.began + 1000 * every:
                self._node.create_task(self._run_scheduled(), eager=True)

    async def _run_scheduled(self) -> None:
        try:
            await self.run()
        except CastyError as error:
            self._log.warning(f"a scheduled erasure failed and will be retried: {error}", key=("erase",))

    async def run(self) -> dict[str, int]:
        """Erase the remaining copies of all data that was deleted before this call.

        Return the log index from which the store is clean, and counts of the items that could not be
        erased.

        Raises:
            NotExecutedError: The disks are full, or this member is no longer the leader.
            CommitUncertainError: The leader changed while a step was in flight.
        """
        async with self._running:
            self.scanned_keys = 0
            began = await self._pipeline.change(lambda pending: pending.now)
            self._retained = Counter(dict.fromkeys(("letters", "messages", "jobs", "keys"), 0))
            candidates = self._candidates()
            while window := await _read_window(candidates):
                await asyncio.sleep(GRACE_SECONDS)
                while window:
                    await self._sweep(*window.popleft())
            # Meanwhile a job may have become a message, and a message a dead letter.
            for page in cursor.pages(self._store, OUTBOX):
                await self._sweep(partial(self._count_message, began), page)
            for page in cursor.pages(self._store, DEAD):
                await self._sweep(self._count_letter, page)
            return {"index": await self._pipeline.change(partial(_write_watermark, began)), **self._retained}

    def _candidates(self) -> Iterator[tuple[Erase, cursor.Page]]:
        """Yield each page of keys that may hold traces of deleted data, with the function that erases them."""
        erasers: dict[bytes, Erase] = {
            REPLIES: self._erase_replies,
            IDEMPOTENCY: self._erase_record,
            EXPIRY: self._erase_expiry,
            # Old stores can hold pointers without a tombstone, and a pointer contains its actor's key.
            store_keys.TOMBSTONES: lambda key, _: _deletion(key),
            DUE: self._erase_due_key,
        }
        erasers |= {
            queue.entries_prefix: partial(self._erase_job, queue.address)
            for queue in StoredQueue.all_in(self._store.data)
        }
        for prefix, erase in erasers.items():
            for page in cursor.pages(self._store, prefix):
                yield erase, page

    async def _sweep(self, erase: Erase, page: cursor.Page) -> None:
        """Apply `erase` to each key that has not changed since the page was read."""
        reason = await self._pipeline.change(partial(self._erase_all, erase, page))
        if reason is not None:
            raise NotExecutedError(reason)
        self.scanned_keys += len(page)

    def _erase_all(self, erase: Erase, page: cursor.Page, pending: PendingState) -> str | None:
        """Erase a group of keys. Return None on success, or the reason why the writes were refused."""
        pipeline = self._pipeline
        for key, value in page:
            if pending.data.get(key) == value and (writes := erase(key, value)):
                try:
                    pipeline.commit(writes, Priority.CLEANUP)
                except NotExecutedError as error:
                    return str(error)
        return None

    def _is_deleted(self, address: str) -> bool:
        return (
            not is_reserved(address) and self._pipeline.pending.data.get(store_keys.actor_key(address)) is None
        )

    # ------------------------------------------------------------------------------- the kinds of leftovers

    def _erase_replies(self, key: bytes, value: bytes) -> Writes:
        """Return the writes that delete a group of stored replies.

        The session that owns the replies will delete the same key again later, which is harmless.
        """
        return _deletion(key)

    def _erase_record(self, key: bytes, value: bytes) -> Writes | None:
        """Return the writes that remove the message and the reply from an idempotency record.

        Records of existing actors are cleared too, because they may contain data about a deleted actor.
        """
        self._retained["keys"] += self._is_deleted(store_keys.address_in(key))
        first = IdempotencyRecord.decode(value)
        if first.is_erased:
            return None
        writes = Writes()
        writes.keys[key] = pack(first.erased())
        return writes

    def _erase_expiry(self, key: bytes, value: bytes) -> Writes | None:
        """Return the writes that delete a change feed tombstone or a retired actor type's expiry entry."""
        data = self._pipeline.pending.data
        expiring = key[len(EXPIRY) + TIME_BYTES :]
        if expiring.startswith(CHANGES):
            writes = _deletion(key, expiring)
            change_index.on_tombstone_expired(data, expiring, writes)
            return writes
        return _deletion(key) if data.get(expiring) is None else None

    def _erase_due_key(self, key: bytes, value: bytes) -> Writes | None:
        if self._pipeline.pending.data.get(store_keys.timer_key(key)) is None:
            return _deletion(key)
        return None

    def _erase_job(self, address: str, key: bytes, value: bytes) -> Writes | None:
        """Remove a finished job that is only kept in case a worker reports late."""
        pending = self._pipeline.pending
        queue = StoredQueue.at(pending.data, address)
        revision = queue.revision_in(value)
        job = queue.find(revision)
        if job is not None:
            self._retained["jobs"] += self._is_deleted(job.entry.actor)
            return None
        return self._executor.run(pending, address, job_messages.due(revision), None).writes

    def _count_message(self, began: Millis, key: bytes, value: bytes) -> None:
        """Count an outbox message that involves a deleted actor. Undelivered messages are never erased."""
        receiver, sender = Channel.of(key)
        if sender.startswith(job_messages.PREFIX):
            self._retained["messages"] += self._is_deleted(receiver)
        elif store_keys.time_of(value) <= began:
            self._retained["messages"] += self._is_deleted(sender) or self._is_deleted(receiver)

    def _count_letter(self, key: bytes, value: bytes) -> None:
        self._retained["letters"] += any(map(self._is_deleted, Channel.of(key)))


async def _read_window(candidates: Iterator[tuple[Erase, cursor.Page]]) -> deque[tuple[Erase, cursor.Page]]:
    """Take the next `WINDOW_BYTES` of pages, letting other tasks run in between."""
    window = deque[tuple[Erase, cursor.Page]]()
    size = 0
    for erase, page in candidates:
        window.append((erase, page))
        size += sum(len(key) + len(value) + KEY_BYTES for key, value in page)
        if size >= WINDOW_BYTES:
            break
        await asyncio.sleep(0)
    return window


def _deletion(*keys: bytes) -> Writes:
    writes = Writes()
    writes.keys = dict.fromkeys(keys)
    return writes


def _write_watermark(began: Millis, pending: PendingState) -> Index:
    # Every batch of the erasure has been applied by now, so the commit index covers them all.
    pending.set(ERASURE, pack(ErasureWatermark(began, pending.commit_index)))
    return pending.commit_index

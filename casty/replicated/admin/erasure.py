"""`Erasure`: on the leader, it removes from the store what may repeat deleted data (spec ERASE-1).

How it works.

1. It copies the applied store, and waits a moment. Clients get their replies, and readers their deletions.
2. It erases the leftovers that the copy has, a leaf of keys at a time. Newer ones stay.
3. It writes the `ErasureWatermark`, which has the index of a state without these leftovers.
4. Each member sees the mark, and removes its files from before that index (`file_erasure.py`).

What must never happen: a message runs again because its reply was erased. So a session keeps its serials, and
an idempotency key keeps its record.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, cast

from casty.base.addresses import is_reserved
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.sorted_map import SortedMap, end_of
from casty.errors import CastyError, NotExecutedError
from casty.network.node import Node
from casty.raft.types import Index, Millis
from casty.replicated.execution.executor import Executor
from casty.replicated.execution.idempotency import IdempotencyRecord
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline
from casty.replicated.protocol import job_messages
from casty.replicated.store import change_index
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
from casty.values.packing import pack, unpack

logger = logger_of(__name__)

GRACE_SECONDS: Final = 2.0
"""A client or a reader that is connected has got its answers after this time."""


class ErasureWatermark(NamedTuple):
    """The last erasure."""

    began: Millis
    clean_index: Index
    """From this entry on, the state has nothing that was deleted before the erasure began."""

    @classmethod
    def find(cls, data: SortedMap) -> ErasureWatermark | None:
        value = data.get(ERASURE)
        return None if value is None else cls(*cast("list[Any]", unpack(value)))


type Erase = Callable[[bytes, bytes], Writes | None]
"""Gets a key and its value. Returns the writes that erase it; None if it stays."""


class Erasure:
    """Runs one erasure at a time, for an operator or by `erase_every`."""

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
        """What the present erasure must keep of deleted actors."""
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
            self._log.warning(f"an erasure has not ended, and the leader repeats it: {error}", key=("erase",))

    async def run(self) -> dict[str, int]:
        """Erases what was deleted before the call. Returns the index of the mark, and counts what is left.

        Raises NotExecutedError if the disks are full or the leader changes, and CommitUncertainError.
        """
        async with self._running:
            began = await self._pipeline.change(lambda pending: pending.now)
            before = self._store.data.copy()
            self._retained = Counter(dict.fromkeys(("letters", "messages", "jobs", "keys"), 0))
            await asyncio.sleep(GRACE_SECONDS)
            await self._sweep(before, REPLIES, self._erase_replies)
            await self._sweep(before, IDEMPOTENCY, self._erase_record)
            await self._sweep(before, EXPIRY, self._erase_expiry)
            # A leader running 0.3 removes tombstones without their pointers, which contain the actors' keys.
            await self._sweep(before, store_keys.TOMBSTONES, lambda key, _: _deletion(key))
            await self._sweep(before, DUE, self._erase_due_key)
            for queue in StoredQueue.all_in(before):
                await self._sweep(before, queue.entries_prefix, partial(self._erase_job, queue.address))
            # Meanwhile a job may have become a message, and a message a dead letter.
            await self._sweep(self._store.data.copy(), OUTBOX, partial(self._count_message, began))
            await self._sweep(self._store.data.copy(), DEAD, self._count_letter)
            return {"index": await self._pipeline.change(partial(_write_watermark, began)), **self._retained}

    async def _sweep(self, data: SortedMap, prefix: bytes, erase: Erase) -> None:
        """Passes the keys with this prefix to the function, unless they have changed since the copy."""
        for keys, values in data.parts(prefix, end_of(prefix)):
            reason = await self._pipeline.change(partial(self._erase_all, erase, keys, values))
            if reason is not None:
                raise NotExecutedError(reason)

    def _erase_all(
        self, erase: Erase, keys: list[bytes], values: list[bytes], pending: PendingState
    ) -> str | None:
        """Returns why the disks do not take the writes; None if they do."""
        pipeline = self._pipeline
        for key, value in zip(keys, values, strict=True):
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
        """The session deletes the key once more when it forgets them, which does no harm."""
        return _deletion(key)

    def _erase_record(self, key: bytes, value: bytes) -> Writes | None:
        """Also those of actors that exist, because a message or a reply may hold data of any actor."""
        self._retained["keys"] += self._is_deleted(store_keys.address_in(key))
        first = IdempotencyRecord.decode(value)
        if first.is_erased:
            return None
        writes = Writes()
        writes.keys[key] = pack(first.erased())
        return writes

    def _erase_expiry(self, key: bytes, value: bytes) -> Writes | None:
        """Those of deletions in a feed, and those that `retire` has left."""
        data, expiring = self._pipeline.pending.data, key[len(EXPIRY) + TIME_BYTES :]
        if expiring.startswith(CHANGES):
            writes = _deletion(key, expiring)
            change_index.on_tombstone_expired(data, expiring, writes)
            return writes
        return _deletion(key) if data.get(expiring) is None else None

    def _erase_due_key(self, key: bytes, value: bytes) -> Writes | None:
        return _deletion(key) if self._pipeline.pending.data.get(store_keys.timer_key(key)) is None else None

    def _erase_job(self, address: str, key: bytes, value: bytes) -> Writes | None:
        """A job that has ended no longer waits for a late report."""
        pending = self._pipeline.pending
        queue = StoredQueue.at(pending.data, address)
        revision = queue.revision_in(value)
        if (job := queue.find(revision)) is not None:
            self._retained["jobs"] += self._is_deleted(job.entry.actor)
            return None
        return self._executor.run(pending, address, job_messages.due(revision), None).writes

    def _count_message(self, began: Millis, key: bytes, value: bytes) -> None:
        """A stored message never disappears, so it is only counted."""
        receiver, sender = Channel.of(key)
        if sender.startswith(job_messages.PREFIX):
            self._retained["messages"] += self._is_deleted(receiver)
        elif store_keys.time_of(value) <= began:
            self._retained["messages"] += self._is_deleted(sender) or self._is_deleted(receiver)

    def _count_letter(self, key: bytes, value: bytes) -> None:
        self._retained["letters"] += any(map(self._is_deleted, Channel.of(key)))


def _deletion(*keys: bytes) -> Writes:
    writes = Writes()
    writes.keys = dict.fromkeys(keys)
    return writes


def _write_watermark(began: Millis, pending: PendingState) -> Index:
    """All batches of the erasure are applied, so the commit index is beyond them."""
    pending.set(ERASURE, pack(ErasureWatermark(began, pending.commit_index)))
    return pending.commit_index

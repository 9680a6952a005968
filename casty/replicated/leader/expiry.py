"""Deletes expired idempotency keys and change feed tombstones, on the leader."""

from casty.errors import NotExecutedError
from casty.node.node import Node
from casty.replicated.execution.idempotency import IdempotencyRecord
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store import change_index
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import CHANGES, EXPIRY, IDEMPOTENCY
from casty.replicated.store.state_machine import TIME_BYTES, Writes


class Expiry:
    """Deletes keys as they expire. The index is sorted by time, so only its first entry is ever checked."""

    def __init__(self, node: Node, pipeline: Pipeline, scheduler: Scheduler) -> None:
        self._pipeline = pipeline
        self._scheduler = scheduler
        node.on_tick(self._tick)

    def _tick(self) -> None:
        if self._pipeline.is_ready and self._pipeline.pending.data.first(EXPIRY) is not None:
            self._scheduler.add(Kind.BACKGROUND, self._delete_next)

    def _delete_next(self) -> bool:
        pipeline = self._pipeline
        pending = self._pipeline.pending
        due = pending.data.first(EXPIRY)
        if due is None or store_keys.time_of(due[len(EXPIRY) :]) > pending.now:
            return False
        key = due[len(EXPIRY) + TIME_BYTES :]
        writes = Writes()
        writes.keys[due] = writes.keys[key] = None
        stored = pending.data.get(key) if key.startswith(IDEMPOTENCY) else None
        if stored is not None and IdempotencyRecord.decode(stored).expires > pending.now:
            del writes.keys[key]  # `retire` deleted the original record, and the key has been reused since
        if key.startswith(CHANGES):
            change_index.on_tombstone_expired(pending.data, key, writes)
        try:
            pipeline.commit(writes, Priority.CLEANUP)
        except NotExecutedError:
            return False
        return True

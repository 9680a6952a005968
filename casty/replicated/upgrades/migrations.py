"""`Migrations`: on the leader, it writes all that one name has stored again, as this code would (ACTOR-97, spec
REPAIR-6).

How it works. A key of the store says how far the migration of a name has come. Each step changes that key in
the batch of its own writes, so the next leader goes on at the same place.

What must never happen: old bytes move behind that place. A job becomes a message, and a message or a timer a
dead letter, without being decoded. So they are rewritten in this order.
"""

from __future__ import annotations

from typing import Any, NamedTuple, cast

from casty.base.addresses import actor_type_of
from casty.base.sorted_map import SortedMap, end_of
from casty.base.text import shown
from casty.errors import NotExecutedError
from casty.network.node import Node
from casty.replicated.execution.actor_registry import ActorRegistry
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.jobs.queue_view import StoredQueue
from casty.replicated.leader.admission import priority_of
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.protocol.job_messages import PREFIX as QUEUES
from casty.replicated.scheduling.scheduler import Kind, Scheduler
from casty.replicated.store import keys as store_keys
from casty.replicated.store.keys import ACTORS, DEAD, IDEMPOTENCY, MIGRATIONS, OUTBOX, ROWS, TIMERS
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Writes
from casty.replicated.upgrades.compatibility_check import CompatibilityCheck
from casty.replicated.upgrades.scanner import StoreScanner
from casty.values.packing import pack, unpack

ORDER = ACTORS + IDEMPOTENCY + ROWS + TIMERS + OUTBOX + DEAD
"""The rows are those of the job queues. An actor includes its own."""


class Migration(NamedTuple):
    """The value of a key `m name`."""

    key: bytes | None = ACTORS
    """The next step begins at this key or the next one, in the ORDER of the spaces. None at the end."""
    row: bytes | None = None
    """It begins at this row, if an earlier step has begun with the actor of that key."""
    done: int = 0
    skipped: int = 0
    code: int = 0
    """That of the leaders that have made these steps. Other code begins again."""

    @classmethod
    def decode(cls, value: bytes) -> Migration:
        return cls(*cast("list[Any]", unpack(value)))


class Migrations(PipelineObserver):
    """Runs one migration after the other, as background work."""

    def __init__(
        self,
        node: Node,
        pipeline: Pipeline,
        scheduler: Scheduler,
        registry: ActorRegistry,
        reader: StoreScanner,
        check: CompatibilityCheck,
    ) -> None:
        self._pipeline = pipeline
        self._scheduler = scheduler
        self._registry = registry
        self._reader = reader
        self._check = check
        self._problem = ""
        """Why all migrations wait until the next tick."""
        pipeline.subscribe(self)
        node.on_tick(self.pending_state_begins)

    def refusal(self, name: str) -> str | None:
        """Why these actors cannot be migrated now; None if they can. Raises NotExecutedError."""
        others, silent = self._check.differing()
        if others:
            return f"the code of {', '.join(others)} differs from the leader's; first end the deploy"
        if silent:
            raise NotExecutedError(f"the code of {', '.join(silent)} is not known; all members must run")
        if name in self._registry.classes:
            return None
        return f"no replicated actors have the name {shown(name)}"

    def begin(self, name: str, pending: PendingState) -> None:
        """A job for `Pipeline.change`. A migration that has not ended goes on."""
        stored = pending.data.get(key := MIGRATIONS + name.encode())
        if stored is None or Migration.decode(stored).key is None:
            pending.set(key, pack(Migration()))
        self._problem = ""
        self._scheduler.add(Kind.BACKGROUND, self._step)

    def progress(self, data: SortedMap, name: str) -> dict[str, Any]:
        """The answer of spec REPAIR-6."""
        stored = data.get(MIGRATIONS + name.encode())
        key, _, done, skipped, _ = Migration(None) if stored is None else Migration.decode(stored)
        spaces = (ACTORS, IDEMPOTENCY, TIMERS, OUTBOX, DEAD)
        total = sum(
            data.count_range(*each) for space in spaces for each in store_keys.ranges_with(space, name, "")
        )
        return {
            "ended": key is None,
            "done": done,
            "skipped": skipped,
            "total": total,
            "problem": self._problem,
        }

    def pending_state_begins(self) -> None:
        if self._pipeline.is_ready and (found := self._next()) is not None:
            try:
                self._problem = self.refusal(found[0]) or ""
            except NotExecutedError as error:
                self._problem = str(error)
            self._scheduler.add(Kind.BACKGROUND, self._step)

    def _next(self) -> tuple[str, Migration] | None:
        for key, value in self._pipeline.pending.data.with_prefix(MIGRATIONS):
            name, migration = key[len(MIGRATIONS) :].decode(), Migration.decode(value)
            if migration.key is not None and name in self._registry.classes:
                code = self._check.code
                return name, migration if migration.code == code else Migration(code=code)
        return None

    def _step(self) -> bool:
        if self._problem or (found := self._next()) is None:
            return False
        name, pipeline = found[0], self._pipeline
        migration, writes = self._rewrite(*found)
        if pipeline.pending.complete(writes) > pipeline.bytes_max:
            writes = Writes()
            migration = migration._replace(done=found[1].done, skipped=found[1].skipped + 1)
        writes.keys[MIGRATIONS + name.encode()] = pack(migration)
        try:
            pipeline.commit(writes, priority_of(name))
        except NotExecutedError as error:
            self._problem = str(error)
            return False
        return True

    def _rewrite(self, name: str, migration: Migration) -> tuple[Migration, Writes]:
        """One step: the migration after it, and its other writes."""
        pending = self._pipeline.pending
        if (key := _first_key(pending.data, name, migration.key or b"")) is None:
            return migration._replace(key=None, row=None), Writes()
        after, subject = migration._replace(key=key + b"\0", row=None), self._reader.subject(pending.data, key)
        if subject is None or actor_type_of(subject.actor) != name:
            return after, Writes()
        try:
            row, writes = self._reader.read(pending, subject, (key == migration.key and migration.row) or key)
        except UnreadableError:
            self._check.recheck(subject.key)
            return after._replace(skipped=after.skipped + 1), Writes()
        return after._replace(done=after.done + 1) if row is None else after._replace(key=key, row=row), writes


def _first_key(data: SortedMap, name: str, start: bytes) -> bytes | None:
    """The first key from `start` on that may belong to these actors."""
    for number in ORDER[ORDER.index(start[0]) :]:
        space = bytes((number,))
        if space == ROWS:
            prefixes = [queue.entries_prefix for queue in StoredQueue.all_in(data)]
        else:
            prefixes = [space + QUEUES.encode()] if space in (OUTBOX, DEAD) else []
        own = [] if space == ROWS else store_keys.ranges_with(space, name, "")
        for low, high in sorted([*own, *((prefix, end_of(prefix)) for prefix in prefixes)]):
            key = data.first(space, max(low, start) if start.startswith(space) else low)
            if key is not None and key < high:
                return key
    return None

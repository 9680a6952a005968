"""`LeaseExpiry`: the leases in the store of one member, and when the leader frees each (spec LEASE-3).

Every member notes when it applies a renewal. So a new leader need not begin to count again.
"""

from __future__ import annotations

import asyncio
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from casty.base import platform
from casty.base.timer import Timer
from casty.network.node import Node
from casty.replicated.execution.executor import Executor
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.leases.timing import free_at
from casty.replicated.protocol.lease_messages import PREFIX, expiry
from casty.replicated.store import keys as store_keys
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Store, Writes
from casty.values.packing import unpack

SEARCH_SECONDS_MIN: Final = 0.01
"""Between two searches through all leases. It is a tenth of the shortest duration."""

_KEY_PREFIX: Final = store_keys.actor_key(PREFIX)


class Grant(NamedTuple):
    """A lease that is held."""

    holder: str
    """Its node id."""
    token: int
    renewals: int
    free_at: float
    """By the uptime of this computer."""


class LeaseExpiry(PipelineObserver):
    """Follows the store."""

    def __init__(self, node: Node, store: Store, pipeline: Pipeline, executor: Executor) -> None:
        self.grants: dict[str, Grant] = {}
        """By the name of the lease."""
        self._node = node
        self._store = store
        self._pipeline = pipeline
        self._executor = executor
        self._now = platform.current().uptime
        self._changes: dict[str, asyncio.Future[None]] = {}
        self._expiring: set[str] = set()
        self._timer = Timer(self._free_overdue)
        store.subscribe(self._on_writes)
        pipeline.subscribe(self)

    def next_change(self, name: str) -> asyncio.Future[None]:
        """A future that is done when the lease changes in this store. It is shared."""
        if name not in self._changes:
            self._changes[name] = self._node.loop.create_future()
        return self._changes[name]

    def end(self) -> None:
        self._timer.cancel()

    def _on_writes(self, writes: Writes | None) -> None:
        if writes is None:
            stored = dict(self._store.data.with_prefix(_KEY_PREFIX))
            keys = {
                store_keys.actor_key(PREFIX + name): None for name in (*self.grants, *self._changes)
            } | stored
        else:
            keys = writes.keys
        for key in [key for key in keys if key.startswith(_KEY_PREFIX)]:
            self._update_grant(key[len(_KEY_PREFIX) :].decode(), keys[key])

    def _update_grant(self, name: str, record: bytes | None) -> None:
        if record is None:
            self.grants.pop(name, None)
        else:
            state: dict[str, Any] = store_keys.attributes_of(record)
            values: Any = [unpack(state[each]) for each in ("holder", "token", "renewals", "millis")]
            holder, token, renewals, millis = values
            self.grants[name] = Grant(holder, token, renewals, free_at(millis / 1000, self._now()))
            self._schedule_check(self.grants[name].free_at)
        if (change := self._changes.pop(name, None)) is not None:
            change.set_result(None)

    # ---------------------------------------------------------------------------------------- on the leader

    def pending_state_begins(self) -> None:
        self._expiring.clear()
        self._free_overdue()

    def _schedule_check(self, uptime: float) -> None:
        loop = self._node.loop
        when = loop.time() + max(uptime - self._now(), SEARCH_SECONDS_MIN)
        if self._pipeline.is_ready and when < self._timer.when:
            self._timer.set(loop, when)

    def _free_overdue(self) -> None:
        now, soonest = self._now(), inf
        for name, grant in self.grants.items() if self._pipeline.is_ready else ():
            if grant.free_at > now:
                soonest = min(soonest, grant.free_at)
            elif name not in self._expiring:
                self._expiring.add(name)
                self._pipeline.change(partial(self._free, name, grant)).add_done_callback(
                    partial(self._on_expiry_done, name)
                )
        self._schedule_check(soonest)

    def _free(self, name: str, grant: Grant, pending: PendingState) -> None:
        """Has no effect if a later renewal is on its way."""
        writes = self._executor.run(pending, PREFIX + name, expiry(grant.token, grant.renewals), None).writes
        self._pipeline.commit(writes, Priority.EXEMPT)

    def _on_expiry_done(self, name: str, outcome: asyncio.Future[None]) -> None:
        self._expiring.discard(name)
        if (grant := self.grants.get(name)) is not None:
            self._schedule_check(grant.free_at)

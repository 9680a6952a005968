"""Expires leases that are no longer being renewed (spec LEASE-3).

Every member records when it applied each renewal, so a new leader does not have to restart the countdown.
"""

import asyncio
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple

from casty.base import platform
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.timer import Timer
from casty.node.node import Node
from casty.replicated.execution.executor import Executor
from casty.replicated.leader.admission import Priority
from casty.replicated.leader.pipeline import Pipeline, PipelineObserver
from casty.replicated.leases.timing import free_at
from casty.replicated.protocol.lease_messages import PREFIX, expiry
from casty.replicated.store import keys as store_keys
from casty.replicated.store.pending import PendingState
from casty.replicated.store.state_machine import Store, Writes
from casty.serialization.packing import unpack

SEARCH_SECONDS_MIN: Final = 0.01
"""The minimum interval between scans for expired leases: a tenth of the shortest lease duration."""

_KEY_PREFIX: Final = store_keys.actor_key(PREFIX)


class Grant(NamedTuple):
    """The current holder of a lease, and when the lease expires."""

    holder: str
    """The holder's node id."""
    token: int
    renewals: int
    free_at: float
    """When the leader may expire the lease, in seconds of this machine's uptime."""


class LeaseExpiry(PipelineObserver):
    """Tracks the leases in this member's store and, on the leader, expires the overdue ones."""

    def __init__(self, node: Node, store: Store, pipeline: Pipeline, executor: Executor) -> None:
        self.grants: dict[str, Grant] = {}
        """The leases that are currently held, by name."""
        self._node = node
        self._store = store
        self._pipeline = pipeline
        self._executor = executor
        self._log = LimitedLogger(logger_of(__name__), node.log_limiter)
        self._now = platform.current().uptime
        self._changes: dict[str, asyncio.Future[None]] = {}
        self._expiring: set[str] = set()
        self._timer = Timer(self._free_overdue)
        store.subscribe(self._on_writes)
        pipeline.subscribe(self)

    def next_change(self, name: str) -> asyncio.Future[None]:
        """Return a future that resolves when the lease next changes. Do not cancel this shared future."""
        if name not in self._changes:
            self._changes[name] = self._node.loop.create_future()
        return self._changes[name]

    def stop(self) -> None:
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
        change = self._changes.pop(name, None)
        if change is not None:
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
        now = self._now()
        soonest = inf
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
        """Expire a lease. This has no effect if it has been renewed since `grant` was recorded."""
        writes = self._executor.run(pending, PREFIX + name, expiry(grant.token, grant.renewals), None).writes
        self._pipeline.commit(writes, Priority.EXEMPT)
        if writes:
            text = (
                f"the lease {name!r} has expired, because node {grant.holder} neither renewed nor released it; "
                "that node has crashed, stalled or been unable to reach a leader"
            )
            self._log.warning(text, key=("lease expired", grant.holder))

    def _on_expiry_done(self, name: str, outcome: asyncio.Future[None]) -> None:
        self._expiring.discard(name)
        grant = self.grants.get(name)
        if grant is not None:
            self._schedule_check(grant.free_at)

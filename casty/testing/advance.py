"""`idle_seconds`: how much time `Cluster.advance` may skip.

Heartbeats make a virtual day cost minutes. But timers and jobs follow the wall clocks, and heartbeats do not.
So the wall clocks jump while the cluster has nothing to do, and all other time passes as usual.
"""

from __future__ import annotations

from math import inf
from typing import Any, Final, cast

from casty.network.endpoint import TICK_SECONDS
from casty.replicated.protocol.job_messages import PREFIX, STATUS, Status
from casty.replicated.server.engine import Engine
from casty.replicated.store import keys as store_keys
from casty.replicated.store.pending import View
from casty.values.packing import unpack

SETTLE_SECONDS: Final = TICK_SECONDS + 0.05
"""In this time, the members tell each other their new clocks."""

QUIET_SECONDS: Final = 0.05
"""Sent messages and the results of jobs have arrived if the store has not changed for so long."""

TAKE_SECONDS: Final = 15.0
"""A worker takes a job within this time, also after a failover. Otherwise there is no worker."""


def idle_seconds(leader: Engine) -> float:
    """The time until a timer is due or a key expires; 0 while a job runs, or while a worker may take one."""
    view = View(leader.pipeline.pending.data, leader.clock.now())  # `next_time` is ahead of the store, too
    for key, _ in view.data.with_prefix(store_keys.actor_key(PREFIX)):
        answer = leader.executor.run(view, key[len(store_keys.ACTORS) :].decode(), STATUS, None)
        status = Status(*cast("list[Any]", unpack(answer.data)))
        if status.running or (status.since is not None and view.now - status.since < 1000 * TAKE_SECONDS):
            return 0.0
    expiry = view.data.first(store_keys.EXPIRY)
    expires = inf if expiry is None else store_keys.time_of(expiry[len(store_keys.EXPIRY) :])
    return max(0.0, (min(leader.timers.next_time, expires) - view.now) / 1000)

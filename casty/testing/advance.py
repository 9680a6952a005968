"""Work out how much time `Cluster.advance` can skip.

Simulating a day of heartbeats takes minutes. Timers and jobs follow the wall clock, whereas heartbeats
follow the monotonic clock, so we can move just the wall clocks forward whenever the cluster is idle.
"""

from math import inf
from typing import Any, Final, cast

from casty.node.endpoint import TICK_SECONDS
from casty.replicated.protocol.job_messages import PREFIX, STATUS, Status
from casty.replicated.server.engine import Engine
from casty.replicated.store import keys as store_keys
from casty.replicated.store.pending import View
from casty.serialization.packing import unpack

SETTLE_SECONDS: Final = TICK_SECONDS + 0.05
"""Time for the members to exchange their clock readings after a jump."""

QUIET_SECONDS: Final = 0.05
"""Once the store has been unchanged for this long, messages and job results are assumed to have arrived."""

CLAIM_SECONDS: Final = 15.0
"""If no worker claims a job within this time, which allows for a failover, assume that it has no worker."""


def idle_seconds(leader: Engine) -> float:
    """Return the seconds until the next timer or key expiry, or 0 if a job is running or about to start."""
    view = View(leader.pipeline.pending.data, leader.clock.now())  # `next_time` is ahead of the store, too
    for key, _ in view.data.with_prefix(store_keys.actor_key(PREFIX)):
        answer = leader.executor.run(view, key[len(store_keys.ACTORS) :].decode(), STATUS, None)
        status = Status(*cast("list[Any]", unpack(answer.data)))
        if status.running or (status.since is not None and view.now - status.since < 1000 * CLAIM_SECONDS):
            return 0.0
    expiry = view.data.first(store_keys.EXPIRY)
    expires = inf if expiry is None else store_keys.time_of(expiry[len(store_keys.EXPIRY) :])
    return max(0.0, (min(leader.timers.next_time, expires) - view.now) / 1000)

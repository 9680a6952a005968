"""Load shedding: reject requests that can no longer be answered in time (spec SESSION-11).

An overloaded leader that always ran its oldest request would finish each one just after the caller had timed
out. So the caller reserves the end of its timeout for the commit and the reply, and sends the rest as the
request's *budget*. A request that is still queued when its budget runs out is rejected instead of run.
"""

from __future__ import annotations

import math
from typing import Final

from casty.replicated.protocol.requests import OVERLOADED, failure

RESERVE_SHARE: Final = 0.25
"""The share of a timeout that is reserved for running the request, committing it and replying."""

RESERVE_SECONDS_MAX: Final = 1.0
"""A healthy cluster commits much faster than this, so a long timeout is almost all available for queueing."""

QUERY_BUDGET_MILLIS_MIN: Final = 20
"""Two time slices of the scheduler: enough for a query to start unless other queries have piled up."""

SHED: Final = failure(OVERLOADED, "the cluster was too busy to start it in time; retry with backoff")
"""The response to a shed request. It is short because the session stores it for every shed message."""


def latest_start(now: float, deadline: float) -> float:
    """Return the time by which a request must start to be answered before `deadline`, in loop seconds."""
    return deadline - min(RESERVE_SHARE * (deadline - now), RESERVE_SECONDS_MAX)


def budget_millis(now: float, start_by: float) -> int:
    """Return the budget, in milliseconds, of a request that is sent at `now` and must start by `start_by`."""
    return max(0, math.ceil(1000 * (start_by - now)))


def query_budget_millis(now: float, timeout: float, deadline: float) -> int:
    """Return the budget, in milliseconds, of a query that is sent at `now`. Arguments are in seconds.

    A query first waits for its client's earlier messages, which under overload takes most of its timeout. A
    share of the remainder would be too short for the reply, so the reserve is that of the whole timeout.
    """
    start_by = latest_start(deadline - timeout, deadline)
    return max(QUERY_BUDGET_MILLIS_MIN, budget_millis(now, start_by))

"""Load shedding: reject requests that can no longer be answered in time (spec SESSION-11).

An overloaded leader that always ran its oldest request would finish each one just after the caller had timed
out. So the caller reserves the end of its timeout for the commit and the reply, and sends the rest as the
request's *budget*. A request that is still queued when its budget runs out is rejected instead of run.
"""

import math
from typing import Final

from casty.replicated.protocol.requests import OVERLOADED, failure

RESERVE_SHARE: Final = 0.25
"""The share of a timeout that is reserved for running the request, committing it and replying."""

RESERVE_SECONDS_MAX: Final = 1.0
"""The maximum part of a timeout that is reserved for running and committing a request, in seconds.

A healthy cluster commits much faster, so most of a long timeout remains available for queueing.
"""

QUERY_BUDGET_MILLIS_MIN: Final = 20
"""The minimum time that a query may wait in the queue.

It equals two scheduler time slices, which is enough unless other queries have piled up.
"""

SHED: Final = failure(OVERLOADED, "the cluster was too busy to start it in time; retry with backoff")
"""The response to a request rejected because of overload. The text is short because every copy is stored."""


def latest_start(now: float, deadline: float) -> float:
    """Return the latest event loop time at which a request can start and still meet `deadline`."""
    return deadline - min(RESERVE_SHARE * (deadline - now), RESERVE_SECONDS_MAX)


def budget_millis(now: float, start_by: float) -> int:
    """Return how many milliseconds a request may wait in the queue if it must start by `start_by`."""
    return max(0, math.ceil(1000 * (start_by - now)))


def query_budget_millis(now: float, timeout: float, deadline: float) -> int:
    """Return how many milliseconds a query may wait in the queue. All arguments are in seconds.

    A query first waits for its client's earlier messages, which can use up most of the timeout under
    overload. The time reserved for the reply is therefore based on the whole timeout, not on what remains.
    """
    start_by = latest_start(deadline - timeout, deadline)
    return max(QUERY_BUDGET_MILLIS_MIN, budget_millis(now, start_by))

"""The history that the clients record, and the checks of a restored cluster against it.

All times are Unix times in seconds. The clients and members share one machine, and therefore one clock.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from stress.nodes import CheckError

CLOCK_LAG_SECONDS_MAX: Final = 1.0
"""How far the cluster's clock may be behind. Operators allow for this by restoring to a second earlier."""


@dataclass
class Write:
    """One call of a client. A customer's writes are sequential, and numbered from 0."""

    customer: int
    number: int
    cents: int | None
    """The price of the new order, or None if the write deletes all of the customer's orders."""
    began: float
    acknowledged: float = math.inf
    """When the reply arrived, or infinity if it never did."""
    transaction_time: float | None = None
    """The cluster's time for the write, as given in the reply."""


class Restored(NamedTuple):
    """The state of one customer in a restored cluster."""

    writes: int
    prices: dict[int, int]


class Cut(NamedTuple):
    """The writes of all customers, divided into those that a restored cluster has and those that it lacks."""

    kept: list[Write]
    lost: list[Write]


def prices_after(writes: Sequence[Write]) -> dict[int, int]:
    """Return the orders that one customer has after the given writes."""
    prices: dict[int, int] = {}
    for write in writes:
        if write.cents is None:
            prices.clear()
        else:
            prices[write.number] = write.cents
    return prices


def check_prefix(history: Mapping[int, Sequence[Write]], restored: Mapping[int, Restored]) -> Cut:
    """Return where a restore has cut the history. Raise CheckError unless it kept exactly a prefix."""
    cut = Cut([], [])
    for customer, writes in history.items():
        count, prices = restored[customer]
        if count > len(writes):
            raise CheckError(f"customer {customer} has {count} writes, but only {len(writes)} were sent")
        expected = prices_after(writes[:count])
        if prices != expected:
            wrong = sorted({number for number, _ in prices.items() ^ expected.items()})
            raise CheckError(f"after {count} writes, customer {customer} has the wrong orders {wrong[:5]}")
        cut.kept.extend(writes[:count])
        cut.lost.extend(writes[count:])
    if cut.kept and cut.lost:
        newest = max(cut.kept, key=lambda write: write.began)
        oldest = min(cut.lost, key=lambda write: write.acknowledged)
        if oldest.acknowledged < newest.began:
            raise CheckError(f"the restore has {newest}, but lacks the earlier {oldest}")
    return cut


def check_time(cut: Cut, until: float) -> None:
    """Raise CheckError unless the history was cut at `until`, by the cluster's clock and by the clients'."""
    for write in cut.kept:
        is_later = write.transaction_time is not None and write.transaction_time > until
        if is_later or write.began > until + CLOCK_LAG_SECONDS_MAX:
            raise CheckError(f"the restore to {until} has the later {write}")
    for write in cut.lost:
        is_earlier = write.transaction_time is not None and write.transaction_time <= until
        if is_earlier or write.acknowledged < until:
            raise CheckError(f"the restore to {until} lacks the earlier {write}")

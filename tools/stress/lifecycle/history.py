"""The writes that the `lifecycle` stress test's clients made, and checks of a cluster's data against them.

All times are Unix times in seconds. The clients and members share one machine, and therefore one clock.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from stress.lifecycle.shop.actors import Statement
from stress.nodes import CheckError

CLOCK_LAG_SECONDS_MAX: Final = 1.0
"""How far the cluster's clock may be behind. Operators allow for this by restoring to a second earlier."""

WINDOW_SECONDS: Final = 15.0
"""The age of the oldest write that the archive may lack: the 10 seconds of ACTOR-124, and 5 for the upload."""


@dataclass
class Write:
    """A client's record of one write: an order that it placed, or an item that it put in its shopping basket.

    Each client makes one write at a time, and numbers them from 0.
    """

    client: str
    number: int
    cents: int
    began: float
    acknowledged: float = math.inf
    """When the reply arrived, or infinity if it never did."""
    transaction_time: float | None = None
    """The cluster's time for the write, if the reply gave it."""
    deleted: int = 0
    """The number of older orders that the write deleted, which only a faulty release does."""


class Stored(NamedTuple):
    """One client's data in a cluster or an SQLite export: its count of writes, and their prices by number."""

    writes: int
    prices: dict[int, int]


class Cut(NamedTuple):
    """The writes of all clients, divided into those that a cluster or an export has and those that it lacks."""

    kept: list[Write]
    lost: list[Write]


def check_prefix(history: Mapping[str, Sequence[Write]], stored: Mapping[str, Stored]) -> Cut:
    """Split the clients' writes into those that are stored and those that are lost, and return both.

    Raise CheckError unless the stored data is exactly the writes up to some point in time.
    """
    cut = Cut([], [])
    for client, writes in history.items():
        count, prices = stored[client]
        if count > len(writes):
            raise CheckError(f"{client} has {count} writes, but only {len(writes)} were sent")
        expected = {write.number: write.cents for write in writes[:count]}
        if prices != expected:
            wrong = sorted({number for number, _ in prices.items() ^ expected.items()})
            raise CheckError(f"after {count} writes, {client} has missing or wrong prices for {wrong[:5]}")
        cut.kept.extend(writes[:count])
        cut.lost.extend(writes[count:])
    if cut.kept and cut.lost:
        newest = max(cut.kept, key=lambda write: write.began)
        oldest = min(cut.lost, key=lambda write: write.acknowledged)
        if oldest.acknowledged < newest.began:
            raise CheckError(f"the data has {newest}, but lacks the earlier {oldest}")
    return cut


def check_complete(cut: Cut) -> None:
    """Raise CheckError if an acknowledged write is lost."""
    for write in cut.lost:
        if write.acknowledged < math.inf:
            raise CheckError(f"the data lacks the acknowledged {write}")


def check_window(cut: Cut, moment: float) -> float:
    """Return how many seconds before `moment` the oldest lost write was acknowledged, or 0 if none was.

    Raise CheckError if that exceeds `WINDOW_SECONDS`, the most that the archive may lag.
    """
    behind = moment - min([moment, *(write.acknowledged for write in cut.lost)])
    if behind > WINDOW_SECONDS:
        raise CheckError(f"the archive was {behind:.1f} s behind; expected at most {WINDOW_SECONDS} s")
    return behind


def check_time(cut: Cut, until: float) -> None:
    """Raise CheckError unless a restore to the time `until` kept every earlier write and no later one.

    `cut` says which writes the restore kept and which it lost.
    """
    for write in cut.kept:
        is_later = write.transaction_time is not None and write.transaction_time > until
        if is_later or write.began > until + CLOCK_LAG_SECONDS_MAX:
            raise CheckError(f"the restore to {until} has the later {write}")
    for write in cut.lost:
        is_earlier = write.transaction_time is not None and write.transaction_time <= until
        if is_earlier or write.acknowledged < until:
            raise CheckError(f"the restore to {until} lacks the earlier {write}")


def check_statement(customer: str, statement: Statement) -> None:
    """Raise CheckError if the unique index does not list exactly a customer's orders, or one was charged twice.

    An order's timer must fire at most once, and its charge must not precede that.
    """
    keys = [f"{customer}-{order.number}" for order in statement.orders]
    if statement.indexed != keys:
        wrong = sorted(set(statement.indexed) ^ set(keys))
        raise CheckError(f"the unique index and the orders of {customer} differ in {wrong[:5]}")
    for order in statement.orders:
        if not len(order.charged_by) <= order.timer_firings <= 1:
            raise CheckError(f"a timer or a job of {customer} has taken effect too often: {order}")


def unpaid_orders(statements: Mapping[str, Statement]) -> list[tuple[str, int]]:
    """Return the customer and number of each order that no job has charged yet."""
    return [
        (customer, order.number)
        for customer, statement in statements.items()
        for order in statement.orders
        if not order.charged_by
    ]


def check_charged_by(
    statements: Mapping[str, Statement], orders: Collection[tuple[str, int]], worker: str
) -> None:
    """Raise CheckError unless `worker` alone has charged each of `orders`, and there is at least one.

    `orders` has (customer, order number) pairs, and `statements` has each customer's stored data.
    """
    if not orders:
        raise CheckError(f"there was no order for {worker} to charge")
    for customer, number in orders:
        order = statements[customer].orders[number]
        if order.charged_by != [worker]:
            raise CheckError(f"expected {worker} to charge the order of {customer}; got {order}")

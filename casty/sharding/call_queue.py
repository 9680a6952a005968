"""Keeps a node's calls to distributed actors in order while they move to another node (ACTOR-111). No I/O.

Actors move in groups, called shards. Once a node has refused a call to a shard, it refuses every later one,
until the caller has asked again whether the shard is open. The refused calls are therefore the last ones that
were sent, and resending them in their original order preserves the order for every actor. This requires knowing
all of them, so a paused queue does not switch to another route while any call is in flight.
"""

from typing import NamedTuple


class Route(NamedTuple):
    """Where to send the calls for a shard: its owner, its fencing token and the connection to use."""

    owner: str
    token: int
    connection: object
    """The connection to the owner, or None for this node. Calls on two connections could be reordered."""


class ShardCallQueue[W]:
    """One node's waiting and in-flight calls to one shard, a group of distributed actors that move together.

    The queue is paused until the node that runs the shard has been found. `W` is the type of the object, such
    as a future, through which a waiting call is woken.
    """

    __slots__ = ("_last_route", "_waiting", "in_flight", "route")

    def __init__(self) -> None:
        self.route: Route | None = None
        """Where calls go, or None while the queue is paused."""
        self.in_flight = 0
        """The number of calls that were sent and have no outcome yet."""
        self._last_route: Route | None = None
        self._waiting: dict[int, W] = {}

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    @property
    def is_paused(self) -> bool:
        return self.route is None

    def may_resume(self, route: Route) -> bool:
        """Return whether resuming the paused queue on `route` cannot reorder calls.

        On the route of the calls in flight, any refusal arrives before the owner says that the shard is open.
        Waiting for those calls too would let one hung actor block every key of a reopened shard.
        """
        return self.in_flight == 0 or route == self._last_route

    def route_for_new_call(self) -> Route | None:
        """Return the route for a new call, or None if the call must wait, perhaps behind earlier ones."""
        if self._waiting:
            return None
        return self.route

    def resume(self, route: Route) -> None:
        """Unpause the queue, so that calls go to `route`. This wakes no waiting call.

        Call this once the node at `route` has confirmed that it accepts calls for the shard.
        """
        self.route = self._last_route = route

    def pause(self) -> None:
        """Hold back further calls, because one was refused or the shard has moved."""
        self.route = None

    def begin_call(self) -> None:
        self.in_flight += 1

    def end_call(self) -> None:
        self.in_flight -= 1

    def add_waiting(self, number: int, waiter: W) -> None:
        """Queue a call until the shard's owner is known. Calls are woken in the order of `number`.

        A call that a host has refused keeps its original number, and with it its place in the order.
        """
        self._waiting[number] = waiter

    def remove_waiting(self, number: int) -> None:
        del self._waiting[number]

    def waiting(self) -> list[W]:
        """Return the waiter of each queued call, oldest call first, without removing any."""
        return [self._waiting[number] for number in sorted(self._waiting)]

"""Decides when a node may send a call to a shard, so that its calls stay in order (ACTOR-111). Pure.

Under one token, a shard is first open and then closed for good. The calls that its host refuses are therefore
the last ones that were sent, and sending them again in their original order keeps the order for every key.
This works only if the caller knows all of them, so a closed lane stays closed while any call is in flight.
"""

from __future__ import annotations

from typing import NamedTuple


class Route(NamedTuple):
    """The path to an open shard."""

    owner: str
    token: int
    connection: object
    """The connection to the owner, or None for this node. Calls on two connections could be reordered."""


class Lane[W]:
    """The state of one node's calls to one shard. `W` is the object through which a waiting call is woken."""

    __slots__ = ("_waiting", "in_flight", "route")

    def __init__(self) -> None:
        self.route: Route | None = None
        """Where calls go, or None while the lane is closed."""
        self.in_flight = 0
        """The number of calls that were sent and have no outcome yet."""
        self._waiting: dict[int, W] = {}

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting)

    @property
    def may_reopen(self) -> bool:
        """Whether the lane is closed, and every call that was sent before has an outcome."""
        return self.route is None and self.in_flight == 0

    def route_for_new_call(self) -> Route | None:
        """Return the route for a new call, or None if the call must wait, perhaps behind earlier ones."""
        if self._waiting:
            return None
        return self.route

    def open(self, route: Route) -> None:
        """Record that the owner has confirmed that the shard is open."""
        self.route = route

    def close(self) -> None:
        """Record that a call was refused, or that the shard has moved."""
        self.route = None

    def begin_call(self) -> None:
        self.in_flight += 1

    def end_call(self) -> None:
        self.in_flight -= 1

    def add_waiting(self, number: int, waiter: W) -> None:
        """Queue a call. A refused call keeps its original number, and with it its place in the order."""
        self._waiting[number] = waiter

    def remove_waiting(self, number: int) -> None:
        del self._waiting[number]

    def waiting(self) -> list[W]:
        """Return the waiting calls in the order in which they were made."""
        return [self._waiting[number] for number in sorted(self._waiting)]

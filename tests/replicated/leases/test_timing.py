"""The safety argument of `casty.replicated.leases.timing`, tested with random clocks, delays and pauses."""

import heapq
import itertools
from collections.abc import Callable
from functools import partial
from random import Random

from casty.replicated.leases.timing import LeaseDeadlines, free_at
from tests.support import seeds

DURATION = 10.0
RATES = (0.9, 1.1)
"""The slowest and fastest clock rates, which are what Linux allows while it adjusts a clock."""
SECONDS = 600.0


class World:
    """A discrete-event simulation of true time, three nodes, and a leader with one lease."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now = 0.0
        self.nodes = [Node(self) for _ in range(3)]
        self.grants = 0
        self.expiries = 0
        self._token = 0
        """The current fencing token, or 0 while the lease is free."""
        self._changes = 0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def after(self, seconds: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), act))

    def delay(self) -> float:
        """Draw a network delay, which is usually short but sometimes longer than a lease."""
        return self.rng.expovariate(5) if self.rng.random() < 0.95 else self.rng.uniform(0, 2 * DURATION)

    def run(self) -> None:
        for node in self.nodes:
            node.contend()
            node.pause_later()
        while self._events and self.now < SECONDS:
            self.now, _, act = heapq.heappop(self._events)
            act()

    def ask(self, node: Node, token: int, then: Callable[[int], None]) -> None:
        """Renew the lease with `token`, or acquire it if that is 0. Both request and response are delayed."""

        def run() -> None:
            result = self._grant() if token == self._token else 0
            self.after(self.delay(), node.when_awake(partial(then, result)))

        self.after(self.delay(), run)

    def _grant(self) -> int:
        self._changes += 1
        self._token = self._token or self._changes
        leaders_rate = self.rng.uniform(*RATES)
        self.after(free_at(DURATION, 0) / leaders_rate, partial(self._expire, self._changes))
        return self._token

    def _expire(self, changes: int) -> None:
        if changes == self._changes:
            self._token = 0
            self.expiries += 1

    def check(self, holder: Node) -> None:
        """Assert that no node but `holder` believes that it holds the lease."""
        for other in self.nodes:
            assert other is holder or not other.believes, f"two hold the lease at {self.now}"


class Node:
    """A simulated node with a drifting clock, which follows the rules for lease holders."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rate = world.rng.uniform(*RATES)
        self.began = world.rng.uniform(0, 1e6)
        self.paused_until = 0.0
        self.deadlines: LeaseDeadlines | None = None

    @property
    def clock(self) -> float:
        return self.began + self.rate * self.world.now

    @property
    def believes(self) -> bool:
        return self.deadlines is not None and self.clock < self.deadlines.ends_at

    def when_awake(self, act: Callable[[], None]) -> Callable[[], None]:
        def call() -> None:
            left = self.paused_until - self.world.now
            self.world.after(left, call) if left > 0 else act()

        return call

    def at(self, clock: float, act: Callable[[], None]) -> None:
        self.world.after(max(0.0, clock - self.clock) / self.rate, self.when_awake(act))

    def pause_later(self) -> None:
        """Freeze this node for a random time, and schedule its next pause."""
        rng = self.world.rng
        self.paused_until = self.world.now + rng.choice((0.1, DURATION / 2, 2 * DURATION)) * rng.random()
        self.world.after(rng.uniform(0, 10 * DURATION), self.pause_later)

    def contend(self) -> None:
        self.world.ask(self, 0, partial(self.begin, self.clock))

    def begin(self, asked_at: float, token: int) -> None:
        deadlines = LeaseDeadlines(DURATION, asked_at)
        if not token or self.clock >= deadlines.stops_at:
            self.contend()
            return
        self.deadlines = deadlines
        self.world.grants += 1
        self.world.check(self)
        self.at(deadlines.renews_at, lambda: self.renew(token))

    def renew(self, token: int) -> None:
        deadlines, asked_at = self.deadlines, self.clock
        assert deadlines is not None

        def end(is_renewed: int) -> None:
            if is_renewed:
                deadlines.renewed(asked_at)
            if is_renewed and self.believes:
                self.world.check(self)
            if is_renewed and self.clock < deadlines.stops_at and self.world.rng.random() < 0.95:
                self.at(deadlines.renews_at, lambda: self.renew(token))
            else:  # it acts until its deadline, without releasing the lease
                self.at(deadlines.ends_at, self.contend)

        self.world.ask(self, token, end)


@seeds(40)
def test_two_nodes_never_hold_one_lease(seed: int) -> None:
    """LEASE-3: The lease stays exclusive with drifting clocks, slow messages and paused processes."""
    world = World(seed)
    world.run()
    assert world.grants >= 3
    assert world.expiries >= 1


def test_lease_deadlines_count_from_the_last_renewal() -> None:
    """LEASE-3."""
    deadlines = LeaseDeadlines(8.0, 100.0)
    assert (deadlines.renews_at, deadlines.stops_at, deadlines.ends_at, free_at(8.0, 100.0)) == (
        102.0,
        106.0,
        108.0,
        110.0,
    )
    deadlines.renewed(102.0)
    assert (deadlines.renews_at, deadlines.stops_at, deadlines.ends_at) == (104.0, 108.0, 110.0)
    deadlines.end()
    assert deadlines.ends_at < 0

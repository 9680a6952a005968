"""The argument in `casty.replicated.lease_times`, attacked with random clocks, delays and pauses."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from random import Random
from typing import Any

from casty.replicated.lease_table import LeaseTable
from casty.replicated.lease_times import LeaseDeadlines, free_at
from tests.support import seeds

DURATION = 10.0
RATES = (0.9, 1.1)
"""How fast a clock runs at least and at most: what Linux allows while it corrects a clock."""
SECONDS = 600.0


class World:
    """Real time, and one log that the nodes read with delays."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now = 0.0
        self.log: list[Any] = []
        self.leader = LeaseTable()
        self.nodes = [Node(self) for _ in range(3)]
        self.grants = self.takeovers = 0
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def after(self, seconds: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), act))

    def delay(self) -> float:
        """Short as a rule, and sometimes longer than a lease."""
        return self.rng.expovariate(5) if self.rng.random() < 0.95 else self.rng.uniform(0, 2 * DURATION)

    def run(self) -> None:
        for node in self.nodes:
            node.contend()
            node.pause_later()
        while self._events and self.now < SECONDS:
            self.now, _, act = heapq.heappop(self._events)
            act()

    def execute(self, node: Node, command: list[Any], then: Callable[[int], None]) -> None:
        """The command reaches the log late, and its response the node later still."""

        def append() -> None:
            self.log.append(command)
            result = self.leader.apply(command, len(self.log))
            assert isinstance(result, int)
            for each in self.nodes:
                self.after(self.delay(), each.when_awake(each.catch_up))
            self.after(self.delay(), node.when_awake(lambda: then(result)))

        self.after(self.delay(), append)

    def check(self, holder: Node) -> None:
        """Called whenever a node begins to believe, or believes for longer, that it holds the lease."""
        for other in self.nodes:
            assert other is holder or not other.believes, f"two hold the lease at {self.now}"


class Node:
    """Follows the rules for holders and for those who wait."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rate = world.rng.uniform(*RATES)
        self.began = world.rng.uniform(0, 1e6)
        self.paused_until = 0.0
        self.table = LeaseTable()
        self.table.on_change = self.note
        self.applied = 0
        self.applied_at = 0.0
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
        """Stops the process now and then, or the whole computer."""
        rng = self.world.rng
        self.paused_until = self.world.now + rng.choice((0.1, DURATION / 2, 2 * DURATION)) * rng.random()
        self.world.after(rng.uniform(0, 10 * DURATION), self.pause_later)

    def note(self, name: str) -> None:
        self.applied_at = self.clock

    def catch_up(self) -> None:
        for index in range(self.applied, len(self.world.log)):
            self.table.apply(self.world.log[index], index + 1)
        self.applied = len(self.world.log)

    def contend(self) -> None:
        grant = self.table.grants.get("x")
        if grant is not None and self.clock < (when := free_at(grant.millis / 1000, self.applied_at)):
            self.at(min(when, self.clock + 1), self.contend)
            return
        asked_at, revision = self.clock, grant.revision if grant is not None else 0
        command = ["take", "x", revision, "", b"", b"", int(DURATION * 1000)]
        self.world.execute(self, command, lambda token: self.begin(token, asked_at, was_held=grant is not None))

    def begin(self, token: int, asked_at: float, *, was_held: bool) -> None:
        deadlines = LeaseDeadlines(DURATION, asked_at)
        if not token or self.clock >= deadlines.stops_at:
            self.at(self.clock + 1, self.contend)
            return
        self.deadlines = deadlines
        self.world.grants += 1
        self.world.takeovers += was_held
        self.world.check(self)
        self.at(deadlines.renews_at, lambda: self.renew(token))

    def renew(self, token: int) -> None:
        deadlines, asked_at = self.deadlines, self.clock
        assert deadlines is not None

        def end(index: int) -> None:
            if index:
                deadlines.renewed(asked_at)
                self.world.check(self) if self.believes else None
            if index and self.clock < deadlines.stops_at and self.world.rng.random() < 0.95:
                self.at(deadlines.renews_at, lambda: self.renew(token))
            else:  # it acts until the very end, and is forgotten
                self.at(deadlines.ends_at, self.contend)

        self.world.execute(self, ["renew", "x", token], end)


@seeds(40)
def test_two_nodes_never_hold_one_lease(seed: int) -> None:
    """LEASE-3: with clocks of different rates, slow messages, and processes that are stopped for a while."""
    world = World(seed)
    world.run()
    assert world.grants >= 3
    assert world.takeovers >= 1


def test_the_times_of_a_lease() -> None:
    """LEASE-3: they count from the last renewal that succeeded."""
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

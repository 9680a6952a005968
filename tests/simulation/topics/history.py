"""What happened in one run. Times are virtual seconds, and ticks order the events within one instant."""

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple


@dataclass(frozen=True)
class Bulletin:
    life: int
    number: int


@dataclass(eq=False)
class Life:
    """One run of a node, from its start to its stop or crash. A restart begins a new `Life`."""

    node: str
    number: int
    has_ended: bool = False
    reached: set[Life] = field(default_factory=set)
    """The processes to which this one was connected when it published."""

    def __str__(self) -> str:
        return f"{self.node} (life {self.number})"


class Publication(NamedTuple):
    tick: int
    time: float
    life: Life
    topic: str
    bulletin: Bulletin


class Reading(NamedTuple):
    tick: int
    time: float
    event: object


@dataclass(eq=False)
class Subscription:
    life: Life
    topic: str
    name: str | None
    backlog: int
    is_slow: bool
    asked_at: float
    returned_at: float = inf
    returned_tick: float = inf
    has_left: bool = False
    readings: list[Reading] = field(default_factory=list)

    @property
    def is_open(self) -> bool:
        return not self.has_left and not self.life.has_ended

    def __str__(self) -> str:
        return f"the subscriber to {self.topic!r} since {self.asked_at:.3f} s on {self.life}"


@dataclass
class Fault:
    kind: str
    nodes: set[str] | None
    """The nodes whose subscribers may get a gap, or None for all."""
    start: float
    end: float = inf


@dataclass
class History:
    now: Callable[[], float]
    tick: Callable[[], int] = field(default_factory=lambda: itertools.count().__next__)
    lives: list[Life] = field(default_factory=list)
    publications: list[Publication] = field(default_factory=list)
    subscriptions: list[Subscription] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    pauses: list[Fault] = field(default_factory=list)
    presence: dict[tuple[Life, str], frozenset[str]] = field(default_factory=dict)
    """What `present` returned at the end, by process and topic."""

    def running(self) -> dict[str, Life]:
        return {life.node: life for life in self.lives if not life.has_ended}

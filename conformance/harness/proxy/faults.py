"""Network faults: what they do, which frames they affect, and the resulting plan for each frame.

This module only decides: it does not wait, write or use sockets. All randomness comes from the given
`Random`. Each fault has its own random sequence for each pair of nodes, so the frames from n3 do not change
what happens to the frames from n1 to n2.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Final, NamedTuple

from conformance._protocol import TYPE_NAMES
from conformance.trace.record import Fate


@dataclass(frozen=True, slots=True)
class Drop:
    """A fault action that discards a frame, but lets later frames through.

    If the stream cannot be parsed as frames, it cannot continue after a gap, so all later bytes are dropped
    too.
    """


@dataclass(frozen=True, slots=True)
class Hold:
    """A fault action that holds a frame, and all later ones in its direction, until `Network.release`.

    Once 4 MiB are queued, the proxy stops reading from the sender, and so does not notice if it disconnects.
    """


@dataclass(frozen=True, slots=True)
class Delay:
    """A fault action that delays a frame by a uniformly random `low` to `high` seconds, preserving order."""

    low: float
    high: float

    def __post_init__(self) -> None:
        if not 0 <= self.low <= self.high:
            raise ValueError(f"a delay of {self.low} to {self.high} s; expected 0 ≤ low ≤ high")


@dataclass(frozen=True, slots=True)
class Duplicate:
    """A fault action that delivers a frame twice. It does not affect bytes that are not valid frames."""


@dataclass(frozen=True, slots=True)
class Throttle:
    """A fault action that delivers a frame at a limited rate. Later frames queue behind it."""

    bytes_per_second: float

    def __post_init__(self) -> None:
        if not self.bytes_per_second > 0:
            raise ValueError(f"bytes_per_second is {self.bytes_per_second}; expected more than 0")


type Action = Drop | Hold | Delay | Duplicate | Throttle


@dataclass(frozen=True, slots=True, eq=False)
class Fault:
    """A network fault: an action, and a filter that selects the frames to which it applies.

    Each frame from `source` to `target` whose type is in `kinds` is affected with the given `probability`.
    None matches anything, and only `kinds=None` matches bytes that are not valid frames. Faults compare by
    identity, so two equal faults both apply.
    """

    action: Action
    source: str | None = None
    target: str | None = None
    kinds: frozenset[int] | None = None
    probability: float = 1.0

    def __post_init__(self) -> None:
        if not 0 <= self.probability <= 1:
            raise ValueError(f"probability is {self.probability}; expected 0 to 1")

    def __str__(self) -> str:
        who = f"{self.source or 'any'}→{self.target or 'any'}"
        kinds = (
            "" if self.kinds is None else " " + ",".join(TYPE_NAMES.get(k, str(k)) for k in sorted(self.kinds))
        )
        chance = f" with probability {self.probability}" if self.probability < 1 else ""
        return f"{self.action} {who}{kinds}{chance}"


class Route(NamedTuple):
    """One direction of a connection: its source, target and lane, each None if unknown."""

    source: str | None
    target: str | None
    lane: str | None


@dataclass(slots=True)
class Plan:
    """The proxy's decision on how to deliver some bytes, combining all faults that apply to them."""

    data: bytes
    fate: Fate = "passed"
    detail: str = ""
    is_lost: bool = False
    hold: Fault | None = None
    """The fault whose release these bytes must wait for, if any."""
    delay: float = 0.0
    """The delay before delivery, in seconds."""
    piece: int = 0
    """The number of bytes to write at a time, or 0 to write them all at once."""
    rate: float = 0.0
    """The rate limit in bytes per second, or 0 for none."""

    def note(self, fate: Fate, detail: str = "") -> None:
        """Record an applied action for the trace. The first becomes `fate`; later ones extend `detail`."""
        description = f"{fate} {detail}".rstrip()
        if self.fate == "passed":
            self.fate = fate
            self.detail = detail
        else:
            self.detail = f"{self.detail}; {description}".lstrip("; ")


TERMINAL_ACTIONS: Final = (Drop, Hold)
"""The actions after which no further fault is applied to a frame."""

THROTTLED_WRITES_PER_SECOND: Final = 50
"""The number of writes per second in which a throttled frame is delivered."""


class Faults:
    """The set of active network faults, which decides how each frame is delivered."""

    def __init__(self, rng: Random) -> None:
        self._base = rng.getrandbits(64)
        self._added = 0
        self.has_acted: dict[type[Action], bool] = {}
        """For each type of action that was ever added, whether it has affected a frame."""
        self._serials: dict[Fault, int] = {}
        self._rngs: dict[tuple[Fault, Route], Random] = {}

    def add(self, fault: Fault) -> None:
        self._added += 1
        self.has_acted.setdefault(type(fault.action), False)
        self._serials[fault] = self._added

    def remove(self, fault: Fault) -> None:
        """Deactivate a fault, or do nothing if it is not active."""
        self._serials.pop(fault, None)
        for key in [key for key in self._rngs if key[0] is fault]:
            del self._rngs[key]

    def __iter__(self) -> Iterator[Fault]:
        return iter(tuple(self._serials))

    def may_affect_node(self, target: str) -> bool:
        """Return whether any active fault could affect frames sent to the node `target`."""
        return any(fault.target in (None, target) for fault in self._serials)

    def may_affect_route(self, route: Route) -> bool:
        """Return whether any active fault could affect frames in this direction of a connection."""
        return any(_matches_route(fault, route) for fault in self._serials)

    def may_affect_frame_type(self, route: Route, kind: int | None) -> bool:
        """Return whether an active fault could affect frames of type `kind`, or raw bytes if it is None."""
        return any(self._matching(route, kind))

    def plan(self, route: Route, kind: int | None, data: bytes) -> Plan:
        """Apply the active faults to a frame of type `kind`, or to unparsable bytes if it is None.

        This consumes random numbers, so call it only once per frame.
        """
        plan = Plan(data)
        for fault in self._matching(route, kind):
            if fault.probability == 1 or self._random(fault, route).random() < fault.probability:
                self.has_acted[type(fault.action)] = True
                _apply(plan, fault, self._random(fault, route), is_frame=kind is not None)
                if isinstance(fault.action, TERMINAL_ACTIONS):
                    break
        return plan

    def _matching(self, route: Route, kind: int | None) -> Iterator[Fault]:
        for fault in self._serials:
            matches_kind = fault.kinds is None or kind in fault.kinds
            if matches_kind and _matches_route(fault, route):
                yield fault

    def _random(self, fault: Fault, route: Route) -> Random:
        if (fault, route) not in self._rngs:
            self._rngs[fault, route] = Random(
                f"{self._base}/{self._serials[fault]}/{'/'.join(map(str, route))}"
            )
        return self._rngs[fault, route]


def _matches_route(fault: Fault, route: Route) -> bool:
    return fault.source in (None, route.source) and fault.target in (None, route.target)


def _apply(plan: Plan, fault: Fault, rng: Random, *, is_frame: bool) -> None:
    match fault.action:
        case Drop():
            plan.is_lost = True
            plan.note("dropped")
        case Hold():
            plan.hold = fault
            plan.note("held")
        case Delay(low, high):
            seconds = rng.uniform(low, high)
            plan.delay += seconds
            plan.note("delayed", f"{seconds:.6f} s")
        case Duplicate():
            if is_frame:
                plan.data *= 2
                plan.note("duplicated")
        case Throttle(rate):
            plan.rate = rate
            plan.piece = max(1, int(rate / THROTTLED_WRITES_PER_SECOND))
            plan.note("throttled", f"{rate:g} bytes per second")

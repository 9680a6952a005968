"""The soak's plan, in which each round has a membership change and up to three overlapping faults. Pure."""

from collections.abc import Iterator
from enum import StrEnum
from random import Random
from typing import Final, NamedTuple

NAMES: Final = ("n1", "n2", "n3", "n4", "n5")
FOUNDERS: Final = frozenset(NAMES[:3])
HOST: Final = "host"
"""The name of the node that hosts distributed actors and a job worker, but takes no part in Raft."""

SURVIVORS: Final = ("n1", HOST)
"""These processes are never ended or removed, because a restart would hide a leak."""


class Kind(StrEnum):
    KILL = "kill"
    SHUT_DOWN = "shut down"
    PAUSE = "pause"
    CUT_OFF = "cut off"
    SLOW_DISK = "slow the disk of"
    FULL_DISK = "fill the disk of"


class Fault(NamedTuple):
    """A fault that begins `after` seconds into its round, and then `lasts` for some seconds."""

    kind: Kind
    node: str
    after: float
    lasts: float


class Round(NamedTuple):
    """The faults of a round, and the arguments of its `change_members`. A new node has an empty disk."""

    faults: tuple[Fault, ...]
    add: frozenset[str] = frozenset()
    learn: frozenset[str] = frozenset()
    remove: frozenset[str] = frozenset()
    leader: str | None = None
    """The voter to which leadership is transferred after the faults, if any."""

    def __str__(self) -> str:
        changes = {"add": self.add, "add the learner": self.learn, "remove": self.remove}
        parts = [f"{what} {' '.join(sorted(names))}" for what, names in changes.items() if names]
        parts += [
            f"{each.kind} {each.node} at {each.after:.1f} s for {each.lasts:.1f} s" for each in self.faults
        ]
        return "; ".join(parts)


def draw_plan(seed: int) -> Iterator[Round]:
    """Yield endless rounds for three voters and at most one learner."""
    rng = Random(seed)
    voters = FOUNDERS
    learners = frozenset[str]()
    while True:
        spare = frozenset({rng.choice(sorted(set(NAMES) - voters - learners))})
        replaced = frozenset({rng.choice(sorted(voters.difference(SURVIVORS)))})
        change = rng.choice(
            [
                Round(()),
                Round((), add=spare, remove=replaced),
                Round((), remove=learners) if learners else Round((), learn=spare),
            ]
        )
        victims = rng.sample(sorted(voters | learners | change.add | change.learn | {HOST}), rng.randint(1, 3))
        voters = voters - change.remove | change.add
        learners = learners - change.remove | change.learn
        # In some rounds every victim has the same fault, or two disks would hardly ever be full together.
        kinds = rng.choice([list(Kind), list(Kind), [rng.choice(list(Kind))]])
        faults = tuple(_draw_fault(rng, victim, kinds) for victim in victims)
        yield change._replace(faults=faults, leader=rng.choice([None, *sorted(voters)]))


def _draw_fault(rng: Random, node: str, kinds: list[Kind]) -> Fault:
    kind = rng.choice(kinds)
    is_fatal = kind in (Kind.KILL, Kind.SHUT_DOWN)
    is_of_disk = kind in (Kind.SLOW_DISK, Kind.FULL_DISK)
    if (is_fatal and node in SURVIVORS) or (is_of_disk and node == HOST):
        kind = rng.choice((Kind.PAUSE, Kind.CUT_OFF))
    return Fault(kind, node, after=rng.uniform(0, 3), lasts=rng.uniform(1, 14))  # a lease lasts 10 seconds

"""Fault plans, which say how the membership changes and which nodes fail in each round. Pure.

A seed always gives the same plan, and its first rounds do not depend on how many follow.
"""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import count, cycle
from random import Random
from typing import NamedTuple

NAMES = ("n1", "n2", "n3", "n4", "n5", "n6")
FIRST = frozenset(NAMES[:3])
"""The founding members of the cluster."""

VOTERS_MAX = 5


class Fault(StrEnum):
    """A way in which nodes fail temporarily."""

    KILL = "kill"
    SHUT_DOWN = "shut down"
    PAUSE = "pause"
    """The processes are suspended with SIGSTOP, and later resumed with SIGCONT."""
    CUT_OFF = "cut off"
    """Frames to and from the nodes are held back until the fault ends."""
    MUTE = "mute"
    """Frames from the nodes are held back until the fault ends."""
    DEAFEN = "deafen"
    """Frames to the nodes are held back until the fault ends."""
    SLOW_DISK = "slow the disk of"


class Round(NamedTuple):
    """One membership change, and the fault that happens during it. All members run again when the
    round ends.
    """

    voters: frozenset[str]
    """The voters at the end of the round. `learners` likewise lists the learners."""
    learners: frozenset[str] = frozenset()
    add: frozenset[str] = frozenset()
    """The nodes that `change_members` adds as voters. `learn` and `remove` are its other arguments."""
    learn: frozenset[str] = frozenset()
    remove: frozenset[str] = frozenset()
    wiped: frozenset[str] = frozenset()
    """The nodes that lose their disks before the change. Any of them that is also in `remove` stays down."""
    leader: str | None = None
    """The voter to which leadership is transferred during the change, if any."""
    fault: Fault = Fault.KILL
    down: frozenset[str] = frozenset()
    """The nodes that fail during the change."""
    after: float = 0.0
    """The delay in seconds between the start of the change and the fault."""
    lasts: float = 0.0
    """The minimum duration of the fault, in seconds."""
    has_majority: bool = True
    """Whether a majority of both the old and the new voters survives, so that commands must keep succeeding."""
    deploys: bool = False
    """Whether the round ends with a rolling deploy of a new version of the accounts."""

    def __str__(self) -> str:
        parts = {
            "delete the disks of": self.wiped,
            "add": self.add,
            "learners": self.learn,
            "remove": self.remove,
            "transfer leadership to": {self.leader} if self.leader is not None else (),
            self.fault: self.down,
        }
        text = "; ".join(f"{what} {' '.join(sorted(names))}" for what, names in parts.items() if names)
        if self.down:
            text += f" after {self.after:.2f} s"
        return f"{text or 'no change'}{'; deploy' if self.deploys else ''}"


def draw_plan(seed: int, *, has_disks: bool = True) -> Iterator[Round]:
    """Yield an endless series of random rounds.

    Without disks, the plan has no deploys and never stops a majority, because the cluster would lose its data.
    """
    rng = Random(seed)
    voters = FIRST
    learners = frozenset[str]()
    for _ in count():
        drawn = _draw(rng, voters, learners)
        if not has_disks and not drawn.has_majority and drawn.fault in (Fault.KILL, Fault.SHUT_DOWN):
            drawn = drawn._replace(down=frozenset(), has_majority=True)
        yield drawn._replace(deploys=has_disks and rng.random() < 0.25)
        voters = drawn.voters
        learners = drawn.learners


def rolling_restart() -> Iterator[Round]:
    """Yield endless rounds that each make a member the leader, shut it down gracefully, and restart it."""
    for name in cycle(sorted(FIRST)):
        yield Round(FIRST, leader=name, fault=Fault.SHUT_DOWN, down=frozenset({name}), after=1.0)


def kills_and_replacements(seed: int) -> Iterator[Round]:
    """Yield endless rounds for three voters: kill one, replace one with an empty machine, then kill all."""
    rng = Random(seed)
    voters = FIRST
    spare = frozenset({NAMES[len(FIRST)]})
    while True:
        killed = frozenset({rng.choice(sorted(voters))})
        yield Round(voters, down=killed, after=rng.uniform(0, 4), lasts=rng.uniform(0, 4))
        lost = frozenset({rng.choice(sorted(voters))})
        voters = voters - lost | spare
        yield Round(voters, add=spare, remove=lost, wiped=lost)
        spare = lost
        yield Round(voters, down=voters, after=rng.uniform(0, 4), has_majority=False)


def _draw(rng: Random, before: frozenset[str], learned: frozenset[str]) -> Round:
    voters, learners = _new_roles(rng, before, learned)
    wiped = _random_subset(rng, NAMES, 0.15)
    if not _is_majority(before - wiped, before):
        wiped -= before
    remove = (before | learned) - voters - learners
    running = (before | learned | voters | learners) - (wiped & remove)
    down = running if rng.random() < 0.2 else _random_subset(rng, running, 0.3)
    successors = sorted(voters & before - wiped)
    return Round(
        voters,
        learners,
        add=voters - (before - wiped),
        learn=learners - (learned - wiped),
        remove=remove,
        wiped=wiped,
        leader=rng.choice(successors) if successors and rng.random() < 0.3 else None,
        down=down,
        fault=rng.choice((Fault.KILL, *Fault)),
        after=rng.uniform(0, 0.6),
        lasts=rng.uniform(0, 1.5),
        has_majority=_is_majority(before - wiped - down, before) and _is_majority(voters - down, voters),
    )


def _new_roles(
    rng: Random, voters: frozenset[str], learners: frozenset[str]
) -> tuple[frozenset[str], frozenset[str]]:
    """Return the new voters and learners after giving up to three random nodes a random role, or none."""
    while True:
        moved = frozenset(rng.sample(NAMES, rng.choice((0, 1, 1, 2, 3))))
        roles = {name: rng.choice(("voter", "voter", "learner", "none")) for name in sorted(moved)}
        of_role = {role: {name for name in moved if roles[name] == role} for role in ("voter", "learner")}
        new_voters = voters - moved | of_role["voter"]
        if 1 <= len(new_voters) <= VOTERS_MAX:
            return new_voters, learners - moved | of_role["learner"]


def _random_subset(rng: Random, names: Iterable[str], probability: float) -> frozenset[str]:
    return frozenset(name for name in sorted(names) if rng.random() < probability)


def _is_majority(part: frozenset[str], whole: frozenset[str]) -> bool:
    return 2 * len(part) > len(whole)

"""The plan: which members change and which nodes fail in each round. Pure.

The same seed always gives the same plan, and the first rounds do not depend on how many follow.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import count, cycle
from random import Random
from typing import NamedTuple

NAMES = ("n1", "n2", "n3", "n4", "n5", "n6")
FIRST = frozenset(NAMES[:3])
"""The nodes that form the cluster."""

VOTERS_MAX = 5


class Fault(StrEnum):
    """How nodes fail for some time."""

    KILL = "kill"
    SHUT_DOWN = "shut down"
    PAUSE = "pause"
    """SIGSTOP, then SIGCONT."""
    CUT_OFF = "cut off"
    """What they send, and what others send to them, arrives only afterwards."""
    MUTE = "mute"
    """What they send arrives only afterwards."""
    DEAFEN = "deafen"
    """What others send to them arrives only afterwards."""
    SLOW_DISK = "slow the disk of"


class Round(NamedTuple):
    """One change of the members, during which nodes fail. Afterwards all members run."""

    voters: frozenset[str]
    """After the round, as `learners`."""
    learners: frozenset[str] = frozenset()
    add: frozenset[str] = frozenset()
    """The arguments of `change_members`, as `learn` and `remove`."""
    learn: frozenset[str] = frozenset()
    remove: frozenset[str] = frozenset()
    wiped: frozenset[str] = frozenset()
    """Nodes that lose their disks before the change. Those that are to be removed do not come back."""
    leader: str | None = None
    """The voter that gets the leadership meanwhile."""
    fault: Fault = Fault.KILL
    down: frozenset[str] = frozenset()
    """The nodes that fail during the change."""
    after: float = 0.0
    """Seconds from the beginning of the change to the fault."""
    lasts: float = 0.0
    """The shortest duration of the fault, in seconds."""
    has_majority: bool = True
    """Commands must succeed meanwhile: the others are a majority of the old and of the new voters."""
    deploys: bool = False
    """Afterwards, one member after the other gets a new version of the accounts."""

    def __str__(self) -> str:
        parts = {
            "delete the disks of": self.wiped,
            "add": self.add,
            "learners": self.learn,
            "remove": self.remove,
            "let lead": {self.leader} if self.leader is not None else (),
            self.fault: self.down,
        }
        text = "; ".join(f"{what} {' '.join(sorted(names))}" for what, names in parts.items() if names)
        if self.down:
            text += f" after {self.after:.2f} s"
        return f"{text or 'no change'}{'; deploy' if self.deploys else ''}"


def draw_plan(seed: int, *, has_disks: bool = True) -> Iterator[Round]:
    """Yields rounds without end. Without disks, there is no deploy, and no majority dies: its data would
    be lost."""
    rng = Random(seed)
    voters, learners = FIRST, frozenset[str]()
    for _ in count():
        drawn = _draw(rng, voters, learners)
        if not has_disks and not drawn.has_majority and drawn.fault in (Fault.KILL, Fault.SHUT_DOWN):
            drawn = drawn._replace(down=frozenset(), has_majority=True)
        yield drawn._replace(deploys=has_disks and rng.random() < 0.25)
        voters, learners = drawn.voters, drawn.learners


def rolling_restart() -> Iterator[Round]:
    """Yields rounds without end. Each shuts the leader down and starts it again."""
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
    wiped = _some(rng, NAMES, 0.15)
    if not _is_majority(before - wiped, before):
        wiped -= before
    remove = (before | learned) - voters - learners
    running = (before | learned | voters | learners) - (wiped & remove)
    down = running if rng.random() < 0.2 else _some(rng, running, 0.3)
    heirs = sorted(voters & before - wiped)
    return Round(
        voters,
        learners,
        add=voters - (before - wiped),
        learn=learners - (learned - wiped),
        remove=remove,
        wiped=wiped,
        leader=rng.choice(heirs) if heirs and rng.random() < 0.3 else None,
        down=down,
        fault=rng.choice((Fault.KILL, *Fault)),
        after=rng.uniform(0, 0.6),
        lasts=rng.uniform(0, 1.5),
        has_majority=_is_majority(before - wiped - down, before) and _is_majority(voters - down, voters),
    )


def _new_roles(
    rng: Random, voters: frozenset[str], learners: frozenset[str]
) -> tuple[frozenset[str], frozenset[str]]:
    """The voters and learners after up to three nodes have got another role, or none."""
    while True:
        moved = frozenset(rng.sample(NAMES, rng.choice((0, 1, 1, 2, 3))))
        roles = {name: rng.choice(("voter", "voter", "learner", "none")) for name in sorted(moved)}
        of_role = {role: {name for name in moved if roles[name] == role} for role in ("voter", "learner")}
        new_voters = voters - moved | of_role["voter"]
        if 1 <= len(new_voters) <= VOTERS_MAX:
            return new_voters, learners - moved | of_role["learner"]


def _some(rng: Random, names: Iterable[str], share: float) -> frozenset[str]:
    return frozenset(name for name in sorted(names) if rng.random() < share)


def _is_majority(part: frozenset[str], whole: frozenset[str]) -> bool:
    return 2 * len(part) > len(whole)

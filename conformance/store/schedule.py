"""Generates, parses, formats and shrinks fault schedules for the `mixed` case. Performs no I/O.

A schedule is a list of rounds, and all faults end after each round. Steps name nodes by letters. A round begins
with the leader as `a`, and `find` gives a letter to a later leader. Each step is valid in each state, so any
part of a schedule is a schedule. conformance/STORES.md lists the steps.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from random import Random
from typing import Final, NamedTuple

LETTERS: Final = "abcde"
FORMS: Final = {
    "turn": "#", "wait": "#", "find": "1*", "probe": "1", "audit": "1",
    "cut": "**", "drop": "**", "join": "**", "pause": "*", "resume": "*",
    "kill": "*", "power": "*", "start": "*", "trip": "*#", "slow": "*#",
    "snapshot": "*", "transfer": "11", "remove": "11", "add": "11",
}  # fmt: skip
"""The arguments of each step: `1` is one letter, `*` is one or more, and `#` is a number."""
FAULTS: Final = ("cut", "drop", "pause", "kill", "power", "trip", "slow")
OPERATIONS: Final = ("snapshot", "transfer", "remove", "add")
"""Steps that need the operation of that name from the adapter."""
ROUNDS_MIN: Final = 10
"""So many rounds of `draw` have each kind of round."""


class Step(NamedTuple):
    verb: str
    arguments: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join([self.verb, *self.arguments])


type Round = tuple[Step, ...]


def text_of(rounds: Sequence[Round]) -> str:
    """One line for each round."""
    return "".join(f"{'; '.join(map(str, steps))}\n" for steps in rounds)


def parse(text: str, size: int) -> list[Round]:
    """The reverse of `text_of`, for so many nodes. Raises ValueError that names the first wrong step."""
    letter = f"[{LETTERS[:size]}]"
    patterns = {"1": f" {letter}", "*": f" {letter}+", "#": " [0-9]{1,5}"}

    shown = {"1": " NODE", "*": " NODES", "#": " INTEGER"}

    def step_of(line: int, words: list[str]) -> Step:
        step = Step(words[0], tuple(words[1:]))
        if step.verb not in FORMS:
            raise ValueError(f"line {line}: expected one of the steps {', '.join(FORMS)}, got `{step}`")
        if not re.fullmatch(step.verb + "".join(patterns[each] for each in FORMS[step.verb]), str(step)):
            form = step.verb + "".join(shown[each] for each in FORMS[step.verb])
            raise ValueError(f"line {line}: expected `{form}` with nodes of {LETTERS[:size]}, got `{step}`")
        return step

    lines = ([part.split() for part in line.split(";") if part.strip()] for line in text.splitlines())
    return [tuple(step_of(number, words) for words in line) for number, line in enumerate(lines, 1) if line]


def draw(seed: str, size: int, offered: Collection[str]) -> Iterator[Round]:
    """Rounds without end, for an adapter with these operations. No kind of round waits long for its turn."""
    rng = Random(seed)
    author = _Author(rng, size)
    kinds: list[Callable[[], Iterator[str]]] = [author.deposed, author.sleeper, author.duel, author.duel]
    kinds += [author.blackout, author.laggard, author.storm, author.hunt, author.tour]
    kinds += [author.members] * ("remove" in offered)
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            [steps] = parse(";".join([f"turn {rng.randrange(60)}", f"find a {author.all}", *kind()]), size)
            yield tuple(step for step in steps if step.verb in offered or step.verb not in OPERATIONS)


def fewer(rounds: Sequence[Round]) -> Iterator[list[Round]]:
    """Schedules with fewer faults. The last rounds come first, because a play ends at its first failure."""
    count = 1
    while count < len(rounds):
        yield list(rounds[-count:])
        count *= 2
    for at, steps in enumerate(rounds):
        before, after = rounds[:at], rounds[at + 1 :]
        if before or after:
            yield [*before, *after]
            continue
        for place in reversed(range(len(steps))):
            if steps[place].verb in FAULTS + OPERATIONS:
                yield [steps[:place] + steps[place + 1 :]]


class _Author:
    """Each public method writes one kind of round."""

    def __init__(self, rng: Random, size: int) -> None:
        self._rng = rng
        self.all = LETTERS[:size]
        self._minority = "a" + self.all[3:4]
        """The leader's side of a partition."""
        self._majority = self._without(self._minority)

    def _without(self, letters: str) -> str:
        return "".join(letter for letter in self.all if letter not in letters)

    def _wait(self, most: int) -> str:
        """Short waits are the most frequent."""
        return f"wait {round(most * self._rng.random() ** 2)}"

    def _crash(self, letters: str) -> str:
        return f"{self._rng.choice(['kill', 'power', 'power'])} {letters}"

    def deposed(self) -> Iterator[str]:
        """A leader loses its majority. It must not answer reads, and must give up what only it has."""
        side = self._rng.choice(["a", self._minority])
        rest = self._without(side)
        yield f"drop {rest} {side}"
        if self._rng.random() < 0.5:
            yield "transfer a b"  # a successor before any timeout
        yield f"drop {side} {rest}; find b {rest}; probe a"
        yield f"join a {self.all}; {self._crash('b')}; find c {self._without('b')}; probe c"

    def sleeper(self) -> Iterator[str]:
        """A leader continues after its successor has written, and no message tells it."""
        yield f"pause a; cut {self._minority} {self._majority}; find b {self._majority}; probe a"
        yield f"pause b; join {self.all} {self.all}; find c {self._without('b')}; probe b"

    def duel(self) -> Iterator[str]:
        """Two sides reach only `c`, which loses power just after it has voted, and then meets the other side.

        A vote that is not stored gives two leaders in one term. Each leader also leaves entries that no
        majority has, as in Figure 8 of the Raft paper.
        """
        left, right = self._minority, self._without(self._minority + "c")
        yield f"cut c {self.all}; wait 100; cut {left} {right}; wait 2500"
        sides = [left, right] if self._rng.random() < 0.5 else [right, left]
        for turn in range(self._rng.choice([1, 1, 3])):
            side = sides[turn % 2]
            yield f"trip c {self._rng.choice([1, 2, 2, 2, 3])}; join c {side}; find {side[0]} {side}"
            yield f"wait 200; cut c {side}; {self._crash('c')}; start c"
        first, last = sides
        yield f"join c {last}; find {last[0]} {last}c; probe {first[0]}; wait 300; audit {first[0]}"

    def blackout(self) -> Iterator[str]:
        """All lose power while some disks are slow. A majority must have all that was acknowledged."""
        slow = self._rng.choice([self.all, self._without("a"), "a"])
        if slow == "a":
            yield f"cut {self._minority[1:]}b {self.all}"  # the leader's own disk completes the majority
        yield f"slow {slow} {self._rng.choice([30, 100, 250])}; wait 700; {self._wait(500)}"
        yield f"power {self.all}; slow {self.all} 0; join {self.all} {self.all}"
        back = self._without("c" + self.all[4:] if slow == "a" else self._minority)
        yield f"start {back}; find b {back}; probe b"

    def laggard(self) -> Iterator[str]:
        """A follower needs a snapshot, and crashes while it catches up. Later it leads."""
        yield f"{self._rng.choice([f'cut c {self.all}', 'kill c'])}; wait 1200; snapshot {self._without('c')}"
        yield f"start c; trip c {self._rng.randint(1, 6)}; join c {self.all}; wait 1500; start c"
        yield f"{self._wait(1500)}; trip a {self._rng.randint(1, 6)}; snapshot {self.all}; {self._wait(300)}"
        yield f"{self._crash(self._rng.choice(['c', 'ac', self.all]))}; audit c"

    def hunt(self) -> Iterator[str]:
        """Each new leader is lost at once, and the one before it returns."""
        for _ in range(self._rng.randint(2, 4)):
            rest = self._without("a")
            yield self._rng.choice([f"cut a {rest}", f"drop a {rest}", self._crash("a"), "pause a"])
            yield f"start {rest}; resume {rest}; join {rest} {rest}; find a {rest}; {self._wait(100)}"
        yield "probe b"

    def tour(self) -> Iterator[str]:
        """The others go on without each node. The leader's cut outlasts the usual timeouts of a store."""
        yield f"cut a {self.all}; wait 15000; probe a; join a {self.all}; wait 1000"
        for one in self.all:
            yield f"pause {one}; cut {one} {self.all}; probe {one}; join {one} {self.all}; wait 500"

    def members(self) -> Iterator[str]:
        """The members change, also on both sides of a partition."""
        rest = self._without("a")
        match self._rng.randrange(3):
            case 0:
                yield f"cut {self._minority} {self._majority}; remove a c; remove a b"
                yield f"find b {self._majority}; probe a; remove b a; probe a"
            case 1:
                yield f"cut b {self.all}; remove a b; remove a c; slow a 100; wait 500; {self._crash('a')}"
                yield f"join {rest} {rest}; start {rest}; find b {rest}; start a; probe b"
            case _:
                yield f"remove a a; find b {rest}; probe a; add b a; {self._wait(1000)}"
                yield f"cut ab {self._without('ab')}; wait 1500; probe b"

    def storm(self) -> Iterator[str]:
        """Faults of all kinds overlap, beginning with a bridge."""
        rng = self._rng
        yield f"cut a {self._without('ab')}"
        for _ in range(rng.randint(5, 9)):
            one, other = rng.sample(self.all, 2)
            one = rng.choice([one, "a"])
            yield rng.choice([
                f"cut {one} {other}",
                f"drop {one} {self.all}",
                f"drop {self.all} {one}",
                f"pause {one}; {self._wait(2000)}; probe {one}",
                f"kill {one}; start {one}",
                f"power {one}; start {one}; trip {one} {rng.randint(1, 4)}",
                f"slow {one} {rng.choice([20, 200, 600])}",
                f"snapshot {one}",
                f"transfer a {other}",
                f"join {self.all} {self.all}; start {self.all}; find a {self.all}",
            ])  # fmt: skip
            yield self._wait(1200)
        yield f"audit {rng.choice(self.all)}"

"""Generates, parses, formats and shrinks fault schedules for the `mixed` case. Performs no I/O.

A schedule is a list of rounds, and a round is a list of steps. All faults are healed after each round. Steps
refer to nodes by letter: a round begins with the leader as `a`, and `find` assigns a letter to a later leader.
Every step is valid in every state, so removing steps always leaves a valid schedule. conformance/STORES.md
lists
the steps.
"""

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
"""The argument pattern of each step: `1` is one node letter, `*` is one or more, and `#` is a number."""
FAULTS: Final = ("cut", "drop", "pause", "kill", "power", "trip", "slow")
OPERATIONS: Final = ("snapshot", "transfer", "remove", "add")
"""The steps that require the adapter to offer an optional operation of the same name."""
ROUNDS_MIN: Final = 10
"""The number of rounds after which `draw` has produced every kind of round at least once."""


class Step(NamedTuple):
    verb: str
    arguments: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join([self.verb, *self.arguments])


type Round = tuple[Step, ...]


def text_of(rounds: Sequence[Round]) -> str:
    """Format a schedule as text, with one round per line and semicolons between steps."""
    return "".join(f"{'; '.join(map(str, steps))}\n" for steps in rounds)


def parse(text: str, size: int) -> list[Round]:
    """Parse the text of a schedule for a cluster of `size` nodes.

    Raises:
        ValueError: A step is invalid. The message names the first such step and its line.
    """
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
    """Yield random rounds forever, cycling through all kinds of round in shuffled order.

    Args:
        seed: The random seed.
        size: The number of nodes.
        offered: The optional operations that the adapter supports. Steps that need others are omitted.
    """
    rng = Random(seed)
    generator = _RoundGenerator(rng, size)
    kinds: list[Callable[[], Iterator[str]]] = [
        generator.isolated_leader,
        generator.paused_leader,
        generator.contested_vote,
        generator.contested_vote,
    ]
    kinds += [
        generator.total_power_cut,
        generator.lagging_follower,
        generator.overlapping_faults,
        generator.leader_churn,
        generator.rolling_isolation,
    ]
    kinds += [generator.membership_changes] * ("remove" in offered)
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            [steps] = parse(";".join([f"turn {rng.randrange(60)}", f"find a {generator.all}", *kind()]), size)
            yield tuple(step for step in steps if step.verb in offered or step.verb not in OPERATIONS)


def shrink_candidates(rounds: Sequence[Round]) -> Iterator[list[Round]]:
    """Yield smaller variants of a failing schedule, as candidates for shrinking.

    Suffixes come first, because a run stops at its first failure, so the last rounds probably caused it.
    """
    count = 1
    while count < len(rounds):
        yield list(rounds[-count:])
        count *= 2
    for at, steps in enumerate(rounds):
        before = rounds[:at]
        after = rounds[at + 1 :]
        if before or after:
            yield [*before, *after]
            continue
        for place in reversed(range(len(steps))):
            if steps[place].verb in FAULTS + OPERATIONS:
                yield [steps[:place] + steps[place + 1 :]]


class _RoundGenerator:
    """A generator of random rounds. Each public method yields the steps of one kind of round."""

    def __init__(self, rng: Random, size: int) -> None:
        self._rng = rng
        self.all = LETTERS[:size]
        self._minority = "a" + self.all[3:4]
        """The letters of the nodes on the leader's side of a partition."""
        self._majority = self._without(self._minority)

    def _without(self, letters: str) -> str:
        return "".join(letter for letter in self.all if letter not in letters)

    def _wait(self, most: int) -> str:
        """Return a `wait` step of up to `most` milliseconds, biased toward short waits."""
        return f"wait {round(most * self._rng.random() ** 2)}"

    def _crash(self, letters: str) -> str:
        return f"{self._rng.choice(['kill', 'power', 'power'])} {letters}"

    def isolated_leader(self) -> Iterator[str]:
        """Cut the leader off from the majority. It must stop serving reads and lose its uncommitted writes."""
        side = self._rng.choice(["a", self._minority])
        rest = self._without(side)
        yield f"drop {rest} {side}"
        if self._rng.random() < 0.5:
            yield "transfer a b"  # a successor before any timeout
        yield f"drop {side} {rest}; find b {rest}; probe a"
        yield f"join a {self.all}; {self._crash('b')}; find c {self._without('b')}; probe c"

    def paused_leader(self) -> Iterator[str]:
        """Pause the leader, and resume it in isolation after its successor has accepted writes."""
        yield f"pause a; cut {self._minority} {self._majority}; find b {self._majority}; probe a"
        yield f"pause b; join {self.all} {self.all}; find c {self._without('b')}; probe b"

    def contested_vote(self) -> Iterator[str]:
        """Let two sides compete for the vote of `c`, which loses power right after voting for one of them.

        If the vote was not stored, two leaders are elected in one term. Each leader also leaves entries that no
        majority
        has, as in Figure 8 of the Raft paper.
        """
        left = self._minority
        right = self._without(self._minority + "c")
        yield f"cut c {self.all}; wait 100; cut {left} {right}; wait 2500"
        sides = [left, right] if self._rng.random() < 0.5 else [right, left]
        for turn in range(self._rng.choice([1, 1, 3])):
            side = sides[turn % 2]
            yield f"trip c {self._rng.choice([1, 2, 2, 2, 3])}; join c {side}; find {side[0]} {side}"
            yield f"wait 200; cut c {side}; {self._crash('c')}; start c"
        first, last = sides
        yield f"join c {last}; find {last[0]} {last}c; probe {first[0]}; wait 300; audit {first[0]}"

    def total_power_cut(self) -> Iterator[str]:
        """Cut the power to all nodes while some disks are slow. No acknowledged write may be lost."""
        slow = self._rng.choice([self.all, self._without("a"), "a"])
        if slow == "a":
            yield f"cut {self._minority[1:]}b {self.all}"  # the leader's own disk completes the majority
        yield f"slow {slow} {self._rng.choice([30, 100, 250])}; wait 700; {self._wait(500)}"
        yield f"power {self.all}; slow {self.all} 0; join {self.all} {self.all}"
        back = self._without("c" + self.all[4:] if slow == "a" else self._minority)
        yield f"start {back}; find b {back}; probe b"

    def lagging_follower(self) -> Iterator[str]:
        """Make a follower lag until it needs a snapshot, crash it while it catches up, and then let it lead."""
        yield f"{self._rng.choice([f'cut c {self.all}', 'kill c'])}; wait 1200; snapshot {self._without('c')}"
        yield f"start c; trip c {self._rng.randint(1, 6)}; join c {self.all}; wait 1500; start c"
        yield f"{self._wait(1500)}; trip a {self._rng.randint(1, 6)}; snapshot {self.all}; {self._wait(300)}"
        yield f"{self._crash(self._rng.choice(['c', 'ac', self.all]))}; audit c"

    def leader_churn(self) -> Iterator[str]:
        """Fail each new leader as soon as it is elected, and bring back the previous one."""
        for _ in range(self._rng.randint(2, 4)):
            rest = self._without("a")
            yield self._rng.choice([f"cut a {rest}", f"drop a {rest}", self._crash("a"), "pause a"])
            yield f"start {rest}; resume {rest}; join {rest} {rest}; find a {rest}; {self._wait(100)}"
        yield "probe b"

    def rolling_isolation(self) -> Iterator[str]:
        """Isolate each node in turn. The leader's partition outlasts the usual timeouts of a store."""
        yield f"cut a {self.all}; wait 15000; probe a; join a {self.all}; wait 1000"
        for one in self.all:
            yield f"pause {one}; cut {one} {self.all}; probe {one}; join {one} {self.all}; wait 500"

    def membership_changes(self) -> Iterator[str]:
        """Remove and add members, in some variants on both sides of a partition."""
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

    def overlapping_faults(self) -> Iterator[str]:
        """Overlap random faults of all kinds, starting with a partition that one node bridges."""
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

#!/usr/bin/env python3
"""Simulates Raft clusters with all kinds of faults in virtual time. Each seed is one cluster.

    tools/simulate.py --seeds 0..1000             run these seeds and print a summary
    tools/simulate.py --seeds 0..1000000 --minutes 10 --jobs 2
    tools/simulate.py --guided --minutes 10       prefer variations of seeds that reached new situations
    tools/simulate.py --seed 230 --trace          replay one seed and print all events
    tools/simulate.py --mutants                   plant bugs in the core and see whether it finds them

Exit status: 0 if every seed kept every rule; 1 if one did not. The output then has the command that replays it.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections import Counter, deque
from functools import partial
from itertools import islice
from pathlib import Path
from typing import override

# At the end, so that `PYTHONPATH` can select another core, as the planted bugs do.
sys.path.append(str(Path(__file__).resolve().parent.parent))

from collections.abc import Callable

from seeds import add_options, print_counts, run_seeds, run_until_failure, seed_range

from casty_console import program
from tests.simulation.core.plan import VARIATION
from tests.simulation.core.run import Outcome, run_seed
from tests.simulation.core.states import POSSIBLE, Situation

LAST_LINES = 40
VARIATIONS = 4
"""How often to vary a seed that reached a new situation."""


@program
def main() -> int:
    """Runs the command line. Returns 1 if a seed broke a rule."""
    arguments = _parse()
    if arguments.mutants:
        from tests.mutants.simulator import run_mutants

        return run_mutants(arguments.jobs, arguments.only)
    if arguments.until_failure is not None:
        return run_until_failure(_failure_of, arguments.until_failure)
    if arguments.seed is not None:
        return _replay(arguments.seed, traced=arguments.trace)
    return _run_many(arguments)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=seed_range, default=range(100), metavar="A..B", help="without B")
    parser.add_argument("--seed", type=int, help="only this seed")
    parser.add_argument("--trace", action="store_true", help="with --seed: print all events")
    parser.add_argument("--guided", action="store_true", help="vary seeds that reach new situations")
    add_options(parser, jobs=2)
    return parser.parse_args()


def _replay(seed: int, *, traced: bool) -> int:
    outcome = run_seed(seed, traced=traced)
    if traced:
        print("   time  node role          term  event")
        print("\n".join(outcome.trace))
    print(f"seed {seed}: {outcome.verdict}, {outcome.virtual_ms / 1000:.1f} s of virtual time")
    print_counts(outcome.counts)
    if outcome.failure is None:
        return 0
    print(f"{outcome.verdict}: {outcome.failure}")
    return 1


def _failure_of(seed: int) -> str | None:
    outcome = run_seed(seed)
    return None if outcome.failure is None else outcome.verdict


def _outcome_of(run: Callable[[int], Outcome], seed: int) -> Outcome:
    """An exception of the simulator fails this seed only, so that a long run can go on."""
    try:
        return run(seed)
    except Exception as error:
        verdict = f"the simulator raises {type(error).__name__}"
        return Outcome(seed, verdict, traceback.format_exc(), 0, Counter(), False, frozenset())


def _run_many(arguments: argparse.Namespace) -> int:
    began = time.monotonic()
    total = Summary()
    seeds = Guided(arguments.seeds) if arguments.guided else Plain(arguments.seeds)
    for outcome in run_seeds(partial(_outcome_of, run_seed), seeds.take, arguments.jobs, arguments.minutes):
        seeds.learn(outcome)
        total.add(outcome)
        if outcome.failure is not None:
            _explain(outcome.seed)
            if not arguments.keep_going:
                break
    total.print(time.monotonic() - began)
    return 1 if total.failed else 0


class Plain:
    """The seeds of a range, in order."""

    def __init__(self, seeds: range) -> None:
        self._left = iter(seeds)

    def take(self, count: int) -> list[int]:
        """The next seeds; empty at the end."""
        return list(islice(self._left, count))

    def learn(self, outcome: Outcome) -> None:
        """Does nothing, because the order is fixed."""


class Guided(Plain):
    """Half new seeds, half variations of seeds that reached a new situation."""

    def __init__(self, seeds: range) -> None:
        super().__init__(seeds)
        self._seen: set[Situation] = set()
        self._promising: deque[int] = deque()
        self._varied = 0

    @override
    def take(self, count: int) -> list[int]:
        varied = [self._promising.popleft() for _ in range(min(count // 2, len(self._promising)))]
        fresh = super().take(count - len(varied))
        return fresh + varied if fresh else []

    @override
    def learn(self, outcome: Outcome) -> None:
        if not outcome.situations <= self._seen:
            self._seen |= outcome.situations
            base = outcome.seed % VARIATION
            for _ in range(VARIATIONS):
                self._varied += 1
                self._promising.append(base + VARIATION * self._varied)


def _explain(seed: int) -> None:
    """Runs a failed seed again to print its last events. The first run does not record them."""
    outcome = _outcome_of(partial(run_seed, traced=True), seed)
    print(f"seed {seed} broke an invariant: {outcome.verdict}")
    print(f"  {outcome.failure}")
    print("   time  node role          term  event")
    print("\n".join(line[:200] for line in outcome.trace[-LAST_LINES:]))
    print(f"replay it with: tools/simulate.py --seed {seed} --trace\n")


class Summary:
    """The totals of many seeds, and the seeds that committed too little."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.situations: set[Situation] = set()
        self.verdicts: Counter[str] = Counter()
        self.failed: list[int] = []
        self.below_floor: list[int] = []
        self.virtual_ms = 0

    def add(self, outcome: Outcome) -> None:
        self.counts += outcome.counts
        self.situations |= outcome.situations
        self.verdicts[outcome.verdict] += 1
        self.virtual_ms += outcome.virtual_ms
        if outcome.failure is not None:
            self.failed.append(outcome.seed)
        elif outcome.below_floor:
            self.below_floor.append(outcome.seed)

    def print(self, seconds: float) -> None:
        seeds = self.verdicts.total()
        print(f"{seeds} seeds in {seconds:.0f} s ({seeds / max(seconds, 0.001):.1f}/s)")
        print(f"{self.virtual_ms / 3_600_000:.2f} hours of virtual time")
        print("verdicts: " + ", ".join(f"{count} {name}" for name, count in self.verdicts.most_common()))
        print_counts(self.counts)
        print(f"situations reached: {len(self.situations)} of {POSSIBLE} combinations, some of them impossible")
        for name, values in zip(Situation._fields, zip(*self.situations, strict=True), strict=True):
            found = sorted(Counter(map(str, values)).items())
            print(f"  {name}: " + ", ".join(f"{value} in {number}" for value, number in found))
        if self.below_floor:
            print(f"below the expected progress because of their faults: {self.below_floor}")
        if self.failed:
            print("FAILED: " + ", ".join(map(str, self.failed)))


if __name__ == "__main__":
    sys.exit(main())

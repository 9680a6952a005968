#!/usr/bin/env python3
"""Simulate clusters under random faults in virtual time. Each seed determines one run.

`core` simulates only the Raft core. `apps` runs an application on complete nodes, with connections, threads and
disks, while an operator restores backups and deploys code. It checks the guarantees against what the clients
observed, and is much slower. `refactorings` deploys random changes to a random program, and rolls them back.
`deploys` restarts single nodes and clusters with versions that cannot read each other's records, and checks
which become ready, and that the others run nothing. Each of the other simulators tests one feature.

    tools/simulate.py core 0..1000                run these seeds until one fails, and print a summary
    tools/simulate.py apps 230                    replay one seed and print all events
    tools/simulate.py apps 0..1000000 --minutes 10 --keep-going
    tools/simulate.py core 0..1000000 --guided    prefer variations of seeds that reached new situations
    tools/simulate.py apps --without clock,leases disable some events, workloads or faults
    tools/simulate.py apps --only-with restore    run only the seeds that include all of these

The exit status is 0 if every seed passed. Otherwise it is 1, and the output shows how to replay the failure.
"""

import argparse
import logging
import shlex
import sys
import time
import traceback
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from importlib import import_module
from inspect import signature
from itertools import islice
from multiprocessing import Pool
from pathlib import Path
from typing import NamedTuple, override

# Append rather than prepend, so that `PYTHONPATH` can select a mutated copy of the library.
sys.path.append(str(Path(__file__).resolve().parent.parent))

from casty.cli.console import program
from tests.simulation import SIMULATORS, Outcome
from tests.simulation.core.plan import VARIATION
from tests.simulation.core.states import POSSIBLE, Situation
lazy from tests.simulation.apps.plan import PARTS, draw_plan

LAST_LINES = 40
VARIATIONS = 4
"""The number of variations that `--guided` runs of each seed that reached a new situation."""
_SILENCE = logging.NullHandler()


class Simulator(NamedTuple):
    """The simulator selected on the command line, with its options."""

    name: str
    without: tuple[str, ...]
    """The events, workloads and faults that the `apps` simulator must disable."""

    def command(self, seed: int) -> str:
        """Return the command line that replays a seed."""
        without = f" --without {shlex.quote(','.join(self.without))}" if self.without else ""
        return f"tools/simulate.py {self.name} {seed}{without}"


@program
def main() -> int:
    """Run the command line, and return 1 if a seed failed, else 0."""
    options = _parse()
    if options.until_failure:
        return _run_until_failure(options.simulator, _chosen(options))
    if len(options.seeds) == 1:
        return _replay(options.simulator, options.seeds[0])
    return _run_many(options)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    add = parser.add_argument
    add("simulator", choices=SIMULATORS)
    add(
        "seeds",
        type=_seeds,
        nargs="?",
        default=range(100),
        help="a seed, or A..B excluding B (default: 0..100)",
    )
    add("--jobs", type=_jobs, default=2, help="number of processes (default: 2)")
    add("--minutes", type=_minutes, help="stop starting new seeds after this many minutes")
    add("--keep-going", action="store_true", help="do not stop at the first failure")
    add("--until-failure", action="store_true", help="print only the first failure")
    add("--guided", action="store_true", help="core: vary seeds that reach new situations")
    add("--without", type=_parts, default=(), metavar="A,B", help="apps: leave out these parts of each seed")
    add("--only-with", type=_parts, default=(), metavar="A,B", help="apps: only the seeds with these parts")
    options = parser.parse_intermixed_args()
    if options.guided and options.simulator != "core":
        parser.error("--guided: only the core simulator supports this option")
    if (options.without or options.only_with) and options.simulator != "apps":
        parser.error("--without and --only-with: only the apps simulator supports these options")
    options.simulator = Simulator(options.simulator, options.without)
    return options


def _parts(text: str) -> tuple[str, ...]:
    names = tuple(text.split(","))
    if unknown := [name for name in names if name not in PARTS]:
        raise argparse.ArgumentTypeError(f"expected some of {', '.join(PARTS)}; got {unknown[0]!r:.80}")
    return names


def _chosen(options: argparse.Namespace) -> Iterable[int]:
    """Return the requested seeds whose plans include everything that `--only-with` names."""
    seeds: range = options.seeds
    if not options.only_with:
        return seeds
    return (seed for seed in seeds if draw_plan(seed, options.without).parts.issuperset(options.only_with))


def _seeds(text: str) -> range:
    """Parse a single seed, or a range `A..B` that excludes B."""
    first, dots, end = text.partition("..")
    if dots and int(end) <= int(first):
        raise argparse.ArgumentTypeError(f"expected A..B with A below B; got {text!r:.80}")
    return range(int(first), int(end) if dots else int(first) + 1)


def _jobs(text: str) -> int:
    jobs = int(text)
    if not 1 <= jobs <= 1024:
        raise argparse.ArgumentTypeError(f"expected 1 to 1024 processes; got {jobs}")
    return jobs


def _minutes(text: str) -> float:
    minutes = float(text)
    if not 0 < minutes <= 1e6:  # also refuses NaN
        raise argparse.ArgumentTypeError(f"expected more than 0 minutes; got {text!r:.80}")
    return minutes


def _run(simulator: Simulator, seed: int, *, traced: bool = False) -> Outcome:
    # A run may log warnings and still pass, so only a replay shows them.
    if not traced:
        logging.getLogger("casty").addHandler(_SILENCE)
    run_seed = import_module(f"tests.simulation.{simulator.name}.run").run_seed
    options = {"without": simulator.without, "traced": traced}
    return run_seed(seed, **{name: options[name] for name in options if name in signature(run_seed).parameters})


def _run_catching(simulator: Simulator, seed: int, *, traced: bool = False) -> Outcome:
    """Run one seed, and report an exception in the simulator as its failure so that other seeds can
    continue.
    """
    try:
        return _run(simulator, seed, traced=traced)
    except Exception as error:
        verdict = f"the simulator raises {type(error).__name__}"
        return Outcome(verdict, traceback.format_exc())


def _replay(simulator: Simulator, seed: int) -> int:
    outcome = _run(simulator, seed, traced=True)
    _print_events(simulator, outcome.trace)
    _print_counts(outcome.counts)
    duration = f", {outcome.virtual_ms / 1000:.1f} s of virtual time" if outcome.virtual_ms else ""
    print(f"seed {seed}{duration}: {_result(outcome)}")
    return 0 if outcome.failure is None else 1


def _run_until_failure(simulator: Simulator, seeds: Iterable[int]) -> int:
    for seed in seeds:
        try:
            outcome = _run(simulator, seed)
        except Exception as error:
            error.add_note(f"replay it with: {simulator.command(seed)}")
            raise
        if outcome.failure is not None:
            print(f"seed {seed}: {outcome.verdict}\nreplay it with: {simulator.command(seed)}")
            return 1
    return 0


def _run_many(options: argparse.Namespace) -> int:
    began = time.monotonic()
    total = Summary()
    seeds = GuidedSeeds(options.seeds) if options.guided else SequentialSeeds(_chosen(options))
    for seed, outcome in _in_parallel(options, seeds):
        seeds.learn(seed, outcome)
        total.add(seed, outcome)
        if outcome.failure is not None:
            _report_failure(options.simulator, seed, outcome)
            if not options.keep_going:
                break
    total.print(time.monotonic() - began)
    return 1 if total.failed else 0


def _in_parallel(options: argparse.Namespace, seeds: SequentialSeeds) -> Iterator[tuple[int, Outcome]]:
    """Run seeds in a process pool, and yield each with its outcome in submission order."""
    until = time.monotonic() + 60 * (options.minutes or float("inf"))
    # Replace a worker that simulates whole nodes after 50 seeds, to release its memory.
    batch, seeds_per_process = (20, None) if options.simulator.name == "core" else (10, 50)
    with Pool(options.jobs, maxtasksperchild=seeds_per_process) as pool:
        while time.monotonic() < until and (taken := seeds.take(batch * options.jobs)):
            yield from zip(taken, pool.imap(partial(_run_catching, options.simulator), taken), strict=True)


class SequentialSeeds:
    """A source of seeds that yields them in the given order."""

    def __init__(self, seeds: Iterable[int]) -> None:
        self._left = iter(seeds)

    def take(self, count: int) -> list[int]:
        """Return up to `count` more seeds, or an empty list if none remain."""
        return list(islice(self._left, count))

    def learn(self, seed: int, outcome: Outcome) -> None:
        """Ignore the outcome, because the order of seeds is fixed."""


class GuidedSeeds(SequentialSeeds):
    """A source of seeds that fills up to half of each batch with variations of seeds that reached
    new states.
    """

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
    def learn(self, seed: int, outcome: Outcome) -> None:
        if not outcome.situations <= self._seen:
            self._seen |= outcome.situations
            base = seed % VARIATION
            for _ in range(VARIATIONS):
                self._varied += 1
                self._promising.append(base + VARIATION * self._varied)


def _report_failure(simulator: Simulator, seed: int, failed: Outcome) -> None:
    """Report a failed seed, and run it again with tracing enabled to print its last events."""
    print(f"seed {seed}: {_result(failed)}")
    _print_events(
        simulator,
        [line[:200] for line in _run_catching(simulator, seed, traced=True).trace[-LAST_LINES:]],
    )
    print(f"replay it with: {simulator.command(seed)}\n", flush=True)


def _result(outcome: Outcome) -> str:
    if outcome.failure is None or outcome.failure.startswith(outcome.verdict):
        return outcome.failure or outcome.verdict
    return f"{outcome.verdict}: {outcome.failure}"


def _print_events(simulator: Simulator, lines: Iterable[str]) -> None:
    if simulator.name == "core":
        print("   time  node role          term  event")
    print("\n".join(lines))


def _print_counts(counts: Mapping[str, int]) -> None:
    for name, count in sorted(counts.items()):
        print(f"  {name}: {count}")


class Summary:
    """The combined statistics of many seeds, with lists of those that failed or made too little progress."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.situations: set[Situation] = set()
        self.verdicts: Counter[str] = Counter()
        self.failed: list[int] = []
        self.below_floor: list[int] = []
        self.virtual_ms = 0

    def add(self, seed: int, outcome: Outcome) -> None:
        self.counts += outcome.counts
        self.situations |= outcome.situations
        self.verdicts[outcome.verdict] += 1
        self.virtual_ms += outcome.virtual_ms
        if outcome.failure is not None:
            self.failed.append(seed)
        elif outcome.below_floor:
            self.below_floor.append(seed)

    def print(self, seconds: float) -> None:
        seeds = self.verdicts.total()
        print(f"{seeds} seeds in {seconds:.0f} s ({seeds / max(seconds, 0.001):.1f}/s)")
        if self.virtual_ms:
            print(f"{self.virtual_ms / 3_600_000:.2f} hours of virtual time")
        print("verdicts: " + ", ".join(f"{count} {name}" for name, count in self.verdicts.most_common()))
        _print_counts(self.counts)
        if self.situations:
            print(f"situations reached: {len(self.situations)} of {POSSIBLE} combinations, some impossible")
            for name, values in zip(Situation._fields, zip(*self.situations, strict=True), strict=True):
                found = sorted(Counter(map(str, values)).items())
                print(f"  {name}: " + ", ".join(f"{value} in {number}" for value, number in found))
        if self.below_floor:
            print(f"below the expected progress because of their faults: {self.below_floor}")
        if self.failed:
            print("FAILED: " + ", ".join(map(str, self.failed)))


if __name__ == "__main__":
    sys.exit(main())

"""Runs a simulation with many seeds in parallel: what `simulate.py` and `simulate_nodes.py` share."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator, Mapping
from multiprocessing import Pool


def add_options(parser: argparse.ArgumentParser, *, jobs: int) -> None:
    """Adds the options of both programs. `jobs` is the default number of processes."""
    add = parser.add_argument
    add("--jobs", type=_jobs, default=jobs, help=f"number of processes ({jobs})")
    add("--minutes", type=_minutes, help="start no more seeds after this time")
    add("--keep-going", action="store_true", help="do not stop at the first failure")
    add("--until-failure", type=seed_range, metavar="A..B", help="print only the first failure, in one line")
    add("--mutants", action="store_true", help="test the simulation: plant bugs and see whether it finds them")
    add("--only", metavar="PATTERN", help="with --mutants: only those whose name matches")


def seed_range(text: str) -> range:
    """The seeds `A..B`, without B, or one seed."""
    first, dots, end = text.partition("..")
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


def run_seeds[Outcome](
    run: Callable[[int], Outcome],
    take: Callable[[int], list[int]],
    jobs: int,
    minutes: float | None,
    *,
    batch: int = 20,
    seeds_per_process: int | None = None,
) -> Iterator[Outcome]:
    """Yields the outcomes in the order of the seeds, for any number of jobs.

    `take` returns the next seeds, at most as many as its argument; none ends the run.
    """
    until = time.monotonic() + 60 * minutes if minutes is not None else None
    with Pool(jobs, maxtasksperchild=seeds_per_process) as pool:
        while seeds := take(batch * jobs):
            yield from pool.imap(run, seeds)
            if until is not None and time.monotonic() > until:
                return


def run_until_failure(failure_of: Callable[[int], str | None], seeds: range) -> int:
    """Prints the first seed that fails and its failure. Returns 1 if there is one."""
    for seed in seeds:
        if (failure := failure_of(seed)) is not None:
            print(seed, failure)
            return 1
    return 0


def print_counts(counts: Mapping[str, int]) -> None:
    """Prints a line for each count."""
    for name, count in sorted(counts.items()):
        print(f"  {name}: {count}")

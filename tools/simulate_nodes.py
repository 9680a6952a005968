#!/usr/bin/env python3
"""Simulates whole nodes with connections, threads and disks in virtual time. Each seed is one cluster.

    tools/simulate_nodes.py 230                         replay one seed and print all events
    tools/simulate_nodes.py 0..1000                     run these seeds until one fails
    tools/simulate_nodes.py 0..1000000 --minutes 10 --jobs 2 --keep-going
    tools/simulate_nodes.py --mutants                   plant bugs in the nodes and see whether it finds them

Exit status: 0 if every seed kept every rule; 1 if one did not. The output then has the command that replays it.
`tools/simulate.py` simulates only the core of Raft and is many times as fast.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from itertools import islice
from pathlib import Path

# At the end, so that `PYTHONPATH` can select another library, as the planted bugs do.
sys.path.append(str(Path(__file__).resolve().parent.parent))

from seeds import add_options, print_counts, run_seeds, run_until_failure, seed_range

from casty_console import program
from tests.simulation.nodes.run import run_seed


@program
def main() -> int:
    """Runs the command line. Returns 1 if a seed broke a rule."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("seeds", type=seed_range, nargs="?", metavar="SEED or A..B")
    add_options(parser, jobs=1)
    arguments = parser.parse_args()
    if arguments.mutants:
        from tests.mutants.simulator import run_mutants
        from tests.mutants.table import NODES

        return run_mutants(arguments.jobs, arguments.only, NODES)
    if arguments.until_failure is not None:
        return run_until_failure(_failure_of, arguments.until_failure)
    if arguments.seeds is None:
        parser.error("expected SEED or A..B")
    if len(arguments.seeds) == 1:
        return _replay(arguments.seeds[0])
    return _run_many(arguments.seeds, arguments.jobs, arguments.minutes, keep_going=arguments.keep_going)


def _replay(seed: int) -> int:
    outcome = run_seed(seed)
    print("\n".join(outcome.trace))
    print_counts(outcome.counts)
    print(f"seed {seed}, {outcome.virtual_seconds:.1f} s of virtual time: {outcome.failure or 'no failure'}")
    return 0 if outcome.failure is None else 1


def _failure_of(seed: int) -> str | None:
    failure = run_seed(seed).failure
    return None if failure is None else failure[:200]


def _run_many(seeds: range, jobs: int, minutes: float | None, *, keep_going: bool) -> int:
    began, count, virtual, failed = time.monotonic(), 0, 0.0, 0
    counts: Counter[str] = Counter()
    left = iter(seeds)
    # A process ends after 50 seeds, to release its memory.
    for outcome in run_seeds(
        run_seed, lambda size: list(islice(left, size)), jobs, minutes, batch=10, seeds_per_process=50
    ):
        count += 1
        virtual += outcome.virtual_seconds
        counts += outcome.counts
        if outcome.failure is not None:
            failed += 1
            print(f"seed {outcome.seed}: {outcome.failure}")
            print(f"replay it with: tools/simulate_nodes.py {outcome.seed}", flush=True)
            if not keep_going:
                break
    print_counts(counts)
    took = time.monotonic() - began
    print(f"{count} seeds, {failed} failed, {virtual / 3600:.2f} hours of virtual time in {took:.0f} s")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

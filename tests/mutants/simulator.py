"""Mutation testing of the simulators, which `tools/simulate.py SIMULATOR --mutants` runs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.mutants.edits import LIBRARY
from tests.mutants.table import APPS, DEPLOYS, REFACTORINGS, SIMULATOR, Mutant, load, record_seeds

TOOLS = {SIMULATOR: "core", APPS: "apps", REFACTORINGS: "refactorings", DEPLOYS: "deploys"}
"""The name of the simulator that must kill the mutants in each table."""

SEEDS_MAX = 800
"""The number of seeds within which a simulator must kill each mutant."""


class Result(NamedTuple):
    mutant: Mutant
    seed: int | None
    """The first seed that killed the mutant, or None if it survived."""
    invariant: str


def run_mutants(jobs: int = 2, only: str | None = None, table: Path = SIMULATOR) -> int:
    """Run the mutants whose name matches `only`, print the results, and return 1 if any survived, else 0.

    This also records in the table how many seeds it took to kill each mutant.
    """
    chosen = [mutant for mutant in load(table) if only is None or re.search(only, mutant.name)]
    for mutant in chosen:
        mutant.changed()  # fail on a stale entry now, rather than an hour into the run
    survivors = 0
    with ThreadPoolExecutor(jobs) as pool:
        for result in pool.map(partial(try_mutant, tool=TOOLS[table]), chosen):
            survivors += result.seed is None
            if result.seed is not None:
                record_seeds(table, result.mutant.name, result.seed + 1)
            found = "SURVIVES" if result.seed is None else f"seed {result.seed}"
            rules = ", ".join(result.mutant.rules)
            print(f"{result.mutant.name:<52} {rules:<10} {found:<10} {result.invariant}", flush=True)
    print(f"{len(chosen) - survivors} of {len(chosen)} found")
    return 1 if survivors else 0


def try_mutant(mutant: Mutant, seeds: range = range(SEEDS_MAX), tool: str = TOOLS[SIMULATOR]) -> Result:
    """Write a mutated copy of the library, and simulate seeds on it until one fails."""
    with TemporaryDirectory() as folder:
        mutant.write_to(Path(folder))
        simulate = LIBRARY.parent / "tools" / "simulate.py"
        parts = ["--only-with", ",".join(mutant.only_with)] if mutant.only_with else []
        run = subprocess.run(
            [sys.executable, simulate, tool, f"{seeds.start}..{seeds.stop}", "--until-failure", *parts],
            env=os.environ | {"PYTHONPATH": folder, "PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
            text=True,
            check=False,
        )
    if run.returncode not in (0, 1) or run.stderr:
        raise AssertionError(f"{mutant.name}: {run.stderr[-2000:]}")
    seed, _, invariant = run.stdout.strip().partition(" ")
    if error := mutant.stale_error(invariant):
        return Result(mutant, None, f"the mutant is stale: {error}")
    return Result(mutant, int(seed) if run.returncode else None, invariant)

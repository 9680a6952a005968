"""Tests that the property tests in tests/simulation kill their mutants."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.mutants.table import (
    BUSY_NODES,
    CONNECTIONS,
    GRACEFUL_STOPS,
    LOG_COMMANDS,
    LOG_MISTAKES,
    REMOTE_REFS,
    TOPICS,
    Mutant,
    load,
)
from tests.support import ROOT

PRINT_FIRST_VIOLATION: Final = """
from tests.simulation.{package}.run import run_seed

for seed in {seeds}:
    violations = run_seed(seed)
    if violations:
        print("seed", seed, violations[0])
        break
"""

MUTANTS: Final = [
    pytest.param(table.stem, seeds_max, mutant, id=f"{table.stem}: {mutant.name}")
    for table, seeds_max in (
        (GRACEFUL_STOPS, 40),
        (BUSY_NODES, 200),
        (CONNECTIONS, 200),
        (REMOTE_REFS, 40),
        (LOG_MISTAKES, 100),
        (LOG_COMMANDS, 100),
        (TOPICS, 40),
    )
    for mutant in load(table)
]


@pytest.mark.slow
@pytest.mark.parametrize(("package", "seeds_max", "mutant"), MUTANTS)
def test_property_test_detects_the_injected_bug(
    package: str, seeds_max: int, mutant: Mutant, tmp_path: Path
) -> None:
    mutant.write_to(tmp_path)
    recorded = [] if mutant.seeds is None else [mutant.seeds - 1]
    seeds = [*recorded, *range(seeds_max)]
    search = subprocess.run(
        [sys.executable, "-c", PRINT_FIRST_VIOLATION.format(package=package, seeds=seeds)],
        cwd=tmp_path,  # Python searches this directory first, so it imports the mutated library
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert search.returncode == 0, search.stderr
    assert search.stdout, f"the mutant survived {seeds_max} seeds"
    assert mutant.stale_error(search.stdout) is None
    print(search.stdout)

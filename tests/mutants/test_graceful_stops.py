"""Tests that the property test of graceful stops kills each mutant in `graceful_stops.toml`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.mutants.table import GRACEFUL_STOPS, Mutant, load
from tests.support import ROOT

SEEDS_MAX: Final = 40
PRINT_FIRST_VIOLATION: Final = f"""
from tests.simulation.graceful_stops.run import run_seed

for seed in range({SEEDS_MAX}):
    violations = run_seed(seed)
    if violations:
        print(f"seed {{seed}}: {{violations[0]}}")
        break
"""


@pytest.mark.slow
@pytest.mark.parametrize("mutant", load(GRACEFUL_STOPS), ids=lambda mutant: mutant.name)
def test_graceful_stop_check_detects_the_injected_bug(mutant: Mutant, tmp_path: Path) -> None:
    mutant.write_to(tmp_path)
    search = subprocess.run(
        [sys.executable, "-c", PRINT_FIRST_VIOLATION],
        cwd=tmp_path,  # Python searches this directory first, so it imports the mutated library
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert search.returncode == 0, search.stderr
    assert search.stdout, f"the mutant survived {SEEDS_MAX} seeds"
    assert mutant.stale_error(search.stdout) is None
    print(search.stdout)

"""Some clusters of whole nodes, each with its own faults. A failing seed names the command that replays it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.simulation.nodes.run import run_seed
from tests.support import ROOT, SEEDS_FACTOR

SEEDS = (3, 4, 5, 7, 9, 19)
"""Cheap ones, of all sizes, that meet every kind of fault."""
MORE_SEEDS = (1, 2, 10, 13, 14, 16) if SEEDS_FACTOR > 1 else ()


@pytest.mark.slow
@pytest.mark.timeout(300)  # ten times what it takes: a loaded machine is no failure
@pytest.mark.seeds
@pytest.mark.parametrize("seed", [*SEEDS, *MORE_SEEDS])
def test_nodes_keep_their_promises(seed: int) -> None:
    outcome = run_seed(seed)
    if outcome.failure is not None:
        replay = f"replay it with: tools/simulate.py nodes {seed}"
        pytest.fail(f"seed {seed}: {outcome.failure}\n{replay}", pytrace=False)
    assert outcome.counts["commands committed"] > 0


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_seed_has_one_history() -> None:
    """In two processes whose hashes, and places in memory, differ."""
    command = [sys.executable, str(ROOT / "tools" / "simulate.py"), "nodes", "2"]
    first, second = (
        subprocess.run(
            command, env=os.environ | {"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        ).stdout
        for seed in ("1", "2")
    )
    assert first.count("\n") > 100, "the output contains the trace"
    assert first == second
    assert first.endswith("no failure\n")

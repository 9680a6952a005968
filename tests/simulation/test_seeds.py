"""Run the first seeds of each simulator.

A node describes to its peers the classes that it could decode. In pytest's process, those of other tests would
change the size of these frames, and with it the timing of the whole run. The seeds therefore run in a new one.
"""

from itertools import batched

import pytest

from tests.simulation import SIMULATORS
from tests.support.commands import run_command

SEEDS_PER_TEST = 10
BATCHES = [
    pytest.param(name, f"{batch[0]}..{batch[-1] + 1}", marks=tier)
    for name, (few, many) in SIMULATORS.items()
    for seeds, tier in ((range(few), pytest.mark.extended), (range(few, many), pytest.mark.slow))
    for batch in batched(seeds, SEEDS_PER_TEST)
]


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("simulator", "seeds"), BATCHES)
def test_no_seed_violates_a_rule(simulator: str, seeds: str) -> None:
    """Any output is a failure, such as a Python warning or a log call that failed."""
    output = run_command(f"python -W error tools/simulate.py {simulator} {seeds} --until-failure")
    assert output == ""

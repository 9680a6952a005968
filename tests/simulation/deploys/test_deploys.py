"""Run a sample of deploy simulations. A failing seed prints the command that replays it."""

from __future__ import annotations

import pytest

from tests.simulation.deploys.run import run_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(4)
@pytest.mark.slow_except("0")
def test_deploy_stops_at_a_member_that_cannot_read_a_rare_record(seed: int) -> None:
    """[ACTOR-96], CHECK-1, CHECK-2: Through random deploys and faults, a member stays unready if it cannot read
    a record that a peer or the previous version can, and becomes ready if nothing blocks it.

    [ACTOR-83] A refused version leaves no holes in a copy of the change feed.
    """
    outcome = run_seed(seed)
    if outcome.failure is not None:
        replay = f"replay it with: tools/simulate.py deploys {seed}"
        pytest.fail(f"seed {seed}: {outcome.failure}\n{replay}", pytrace=False)

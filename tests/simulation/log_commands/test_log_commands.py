"""Call and watch the log through faults, overload and deploys, and compare every answer with a model."""

from __future__ import annotations

import pytest

from tests.simulation.isolation import check_seed
from tests.support import seeds


@pytest.mark.extended
@seeds(20)
@pytest.mark.slow_except("0", "1", "2")
def test_each_command_runs_once_and_every_answer_is_true(seed: int) -> None:
    """[EXECUTE-2], [EXECUTE-3], [EXECUTE-4], [EXECUTE-5], [EXECUTE-7], [EXECUTE-8]: The model agrees."""
    check_seed("tests.simulation.log_commands", seed)

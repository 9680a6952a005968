"""The default number of workers follows the cores and the selected cases."""

import pytest

from conformance.cases import load
from conformance.settings import Settings
from conformance.suite.workers import choose_workers


@pytest.mark.parametrize(
    ("prefixes", "cores", "repeat", "workers"),
    [
        (("E-01", "E-06", "E-07"), 8, 1, 1),
        (("E-01",), 8, 1000, 16),
        (("Z-05", "Z-06"), 8, 1, 2),
        (("E-", "R-"), 1, 1, 4),
        (("B-",), 2, 1, 2),
    ],
)
def test_default_workers(prefixes, cores, repeat, workers):
    cases = [case for id, case in load().items() if id.startswith(prefixes)]
    settings = Settings(command=("node",), expected_failures={}, repeat=repeat)
    assert choose_workers(cases, settings, cores) == workers

"""Tests that simulated clusters with losses, restarts and lost disks break no invariant."""

from __future__ import annotations

import random
from itertools import count, islice

import pytest

from conformance.trace.invariants import Checker
from conformance.trace.record import Record
from tests.conformance.simulated import simulate
from tests.simulation.core.plan import draw_plan
from tests.support import seeds


def seed_with_messages(number: int) -> int:
    """The seed at this place among those with more than one server. A single server may send nothing."""
    several = (seed for seed in count() if draw_plan(seed).options.expected_size > 1)
    return next(islice(several, number, None))


@pytest.mark.slow
@seeds(2, "number")
def test_a_cluster_that_keeps_the_rules_raises_no_alarm(number: int) -> None:
    """Also if the messages are recorded when they arrive, and if the trace begins in the middle."""
    seed = seed_with_messages(number)
    sent: list[Record] = []
    arrived: list[Record] = []
    simulate(seed, sent.append, arrived.append)
    assert sent
    assert arrived
    for name, records in (("sent", sent), ("arrived", arrived)):
        cut = random.Random(seed).randrange(len(records) + 1)
        for checker, part in ((Checker(), records), (Checker(complete=False), records[cut:])):
            for record in part:
                checker.feed(record)
            found = [str(violation) for violation in checker.violations]
            assert found == [], f"seed {seed}, as {name}, from record {cut} on"

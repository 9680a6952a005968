"""Tests that simulated clusters with losses, restarts and lost disks break no invariant."""

import random

import pytest

from conformance.trace.invariants import Checker
from conformance.trace.record import Record
from tests.conformance.simulated import simulate
from tests.support import seeds


def run_with_messages(number: int) -> tuple[int, list[Record], list[Record]]:
    """Find a seed in block `number` whose run delivers messages. Return it with the sent and
    arrived records.
    """
    for seed in range(100 * number, 100 * (number + 1)):
        sent: list[Record] = []
        arrived: list[Record] = []
        simulate(seed, sent.append, arrived.append)
        if sent and arrived:
            return seed, sent, arrived
    raise AssertionError("no message has arrived in a hundred clusters")


@pytest.mark.slow
@seeds(2, "number")
def test_correct_simulated_cluster_violates_no_invariant(number: int) -> None:
    """No violation is reported even if frames are recorded on arrival, or if the trace starts midway."""
    seed, sent, arrived = run_with_messages(number)
    for name, records in (("sent", sent), ("arrived", arrived)):
        cut = random.Random(seed).randrange(len(records) + 1)
        for checker, part in ((Checker(), records), (Checker(complete=False), records[cut:])):
            for record in part:
                checker.feed(record)
            found = [str(violation) for violation in checker.violations]
            assert found == [], f"seed {seed}, as {name}, from record {cut} on"

"""Fault plans: how frames are altered and with what probability, tested without sockets."""

import random
from collections import Counter

import pytest

from conformance.harness.proxy.faults import Delay, Drop, Fault, Faults, Route, Throttle

WAY = Route("n1", "n2", "all")


def test_random_faults_are_seeded_independently_for_each_direction() -> None:
    def fates(seed: int, ways: list[Route]) -> list[str]:
        faults = Faults(random.Random(seed))
        faults.add(Fault(Drop(), probability=0.5))
        plans = [(way, faults.plan(way, 7, b"x")) for way in ways]
        return [plan.fate for way, plan in plans if way == WAY]

    alone = fates(1, [WAY] * 200)
    assert alone == fates(1, [WAY] * 200)
    assert alone == fates(1, [WAY, Route("n3", "n2", "all"), Route("n2", "n1", "all")] * 200)
    assert alone != fates(2, [WAY] * 200)
    assert 60 < Counter(alone)["dropped"] < 140


def test_delays_are_spread_over_their_range() -> None:
    faults = Faults(random.Random(1))
    faults.add(Fault(Delay(1, 3)))
    delays = [faults.plan(WAY, 7, b"x").delay for _ in range(500)]
    assert 1 <= min(delays) < 1.1
    assert 2.9 < max(delays) <= 3
    assert 1.9 < sum(delays) / 500 < 2.1


def test_fault_describes_itself() -> None:
    fault = Fault(Delay(0.1, 0.2), "n1", None, frozenset({7, 200}), 0.5)
    assert str(fault) == "Delay(low=0.1, high=0.2) n1→any VOTE_REQUEST,200 with probability 0.5"


def test_invalid_faults_are_refused() -> None:
    for make in (
        lambda: Delay(2, 1),
        lambda: Delay(-1, 1),
        lambda: Throttle(0),
        lambda: Fault(Drop(), probability=1.5),
    ):
        with pytest.raises(ValueError, match="expected"):
            make()

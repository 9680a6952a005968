"""`LagMeter`: a failure that the suite itself has caused proves nothing about the node."""

from __future__ import annotations

import asyncio

import pytest

from conformance._protocol import PING_DEAD_SECONDS
from conformance.harness.lag import LagMeter
from conformance.outcome import ExpectationFailed

SLOW = ExpectationFailed("an answer", "nothing for 4 s", seconds=4.0)
WRONG = ExpectationFailed("success true", "success false")
CUT_OFF = ExpectationFailed("an answer", "the connection n2→n1 was closed by the node")
CUT_OFF.is_cut_off = True


@pytest.mark.parametrize(
    ("failure", "late", "is_excused"),
    [
        (SLOW, 0.5, False),
        (SLOW, 1.0, True),
        (WRONG, 60.0, False),
        (CUT_OFF, PING_DEAD_SECONDS / 2, False),
        (CUT_OFF, PING_DEAD_SECONDS, True),
    ],
    ids=["almost in time", "late", "another cause", "not silent for long", "silent"],
)
async def test_a_failure_is_excused_if_the_suite_may_have_caused_it(
    failure: ExpectationFailed, late: float, is_excused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event loop did not run for `late` seconds before the failure."""
    now = 0.0
    monkeypatch.setattr("conformance.harness.lag._now", lambda: now)
    async with LagMeter() as lag:
        await asyncio.sleep(0)
        now += late
        assert bool(lag.excuse(failure, timeout=10.0)) is is_excused

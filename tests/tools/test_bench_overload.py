"""The load generator and the accounting of the open-loop benchmark."""

import asyncio
from typing import Any

import pytest

import casty.testing
from bench.overload import WARMUP_SECONDS, Call, Curve, check_effects, offer, summarize


class Unresponsive:
    async def ask(self, message: int, timeout: float) -> None:
        await asyncio.sleep(timeout)
        raise casty.AskTimeoutError("no reply")


def test_load_stays_constant_when_the_server_collapses() -> None:
    server: Any = Unresponsive()
    calls = casty.testing.run(lambda: offer([server], rate=100, seconds=WARMUP_SECONDS + 5))
    step = summarize(3, calls, seconds=5)
    assert step.offered == pytest.approx(100, rel=0.15)
    assert [figure.value for figure in Curve(33, [step]).figures()] == [0, 100]


def test_warmup_and_failed_calls_count_for_neither_goodput_nor_latency() -> None:
    calls = [Call(0, 9, "answered"), Call(WARMUP_SECONDS, 0.5, "answered"), Call(WARMUP_SECONDS, 9, "rejected")]
    step = summarize(1, calls, seconds=1)
    assert (step.offered, step.goodput, step.rejected, step.p99_ms) == (2, 1, 1, 500)


def test_lost_or_falsely_rejected_call_fails_the_measurement() -> None:
    calls = [Call(0, 0, "answered"), Call(0, 0, "rejected"), Call(0, 0, "unknown")]
    for effects in (1, 2):
        check_effects(calls, effects)
    for effects in (0, 3):
        with pytest.raises(RuntimeError, match="took effect"):
            check_effects(calls, effects)

"""An interrupted case finishes its cleanup before the event loop closes."""

import asyncio
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from conformance.cases import load
from conformance.harness.env import CaseEnv
from conformance.suite.runner import run_case
from tests.conformance.nodes import casty, settings_for


def test_sigint_during_cleanup_lets_the_cleanup_finish(tmp_path: Path) -> None:
    finished = asyncio.Event()

    async def clean_up() -> None:
        signal.raise_signal(signal.SIGINT)
        for _ in range(100):  # far more iterations than the loop needs to shut down
            await asyncio.sleep(0)
        finished.set()

    async def run(env: CaseEnv) -> None:
        env.closing.push_async_callback(clean_up)

    with pytest.raises(KeyboardInterrupt):
        run_case(replace(load()["E-01"], run=run), settings_for(casty(), tmp_path))
    assert finished.is_set()

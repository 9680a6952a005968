"""The scheduler moves when its node is killed."""

from __future__ import annotations

import re
from itertools import groupby
from pathlib import Path

import pytest

import scheduler
from casty.testing import Cluster, run
from tests.examples.terminal import started

REPORT = r"report (\d+) is written on (n\d)"


@pytest.mark.slow
@pytest.mark.processes
async def test_another_node_continues_the_reports(tmp_path: Path) -> None:
    async with started("scheduler", tmp_path) as dev:
        first = (await dev.shows(REPORT))[2]
        dev.type(f"kill {first}")
        await dev.shows(f"is written on (?!{first})")
        dev.type("quit")
        await dev.ends()
    numbers, nodes = zip(*re.findall(REPORT, dev.output), strict=True)
    assert [*map(int, numbers)] == sorted({*map(int, numbers)})
    assert len([*groupby(nodes)]) == len(set(nodes)) >= 2


def test_an_earlier_scheduler_begins_no_run() -> None:
    async def scenario() -> None:
        system = await Cluster().start(3, scheduler.setup)
        runs = system.ref("runs/other", scheduler.Runs)
        assert [await runs.ask(scheduler.Begin(token)) for token in (1, 2, 1, 2)] == [1, 2, None, 3]

    run(scenario)

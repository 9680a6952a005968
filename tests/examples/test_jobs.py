"""The job queue loses no job."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import jobs
from casty.testing import Cluster, run
from jobs import Finish, Job, Queue, Result, Submit, Take
from tests.examples.pages import block_of
from tests.examples.terminal import started


@pytest.mark.slow
@pytest.mark.processes
async def test_the_job_of_a_dead_worker_is_done_again_although_the_leader_dies(tmp_path: Path) -> None:
    async with started("jobs", tmp_path) as dev:
        job = (await dev.shows(r"(job \d+) kills this worker"))[1]
        dev.type("kill")
        await dev.ends()
    shown = block_of("jobs", "text").replace("job 1", job).splitlines()
    assert [line for line in dict.fromkeys(dev.output.splitlines()) if line in shown] == shown


def test_the_first_result_counts_and_ends_the_job() -> None:
    """Both workers are slow. One job waits again when its result comes, and the other runs again."""

    async def scenario() -> None:
        queue = (await Cluster().start(3, jobs.setup)).ref("queue/words", Queue)
        first, second = [Job(await queue.ask(Submit(text)), text) for text in "ab"]
        assert [await queue.ask(Take()) for _ in range(3)] == [first, second, None]
        await asyncio.sleep(jobs.WORK_SECONDS + 1)
        assert await queue.ask(Take()) == first
        for finish in (Finish(first.id, "A"), Finish(second.id, "B"), Finish(first.id, "late")):
            await queue.ask(finish)
        await asyncio.sleep(jobs.WORK_SECONDS + 1)
        assert await queue.ask(Take()) is None
        assert [await queue.ask(Result(job.id)) for job in (first, second)] == ["A", "B"]

    run(scenario)

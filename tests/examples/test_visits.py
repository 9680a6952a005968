"""The Flask application keeps serving while the leader is killed."""

import asyncio
from pathlib import Path

import aiohttp
import pytest

from tests.examples.terminal import KILLED, started
from tests.processes.nodes import BOUND

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WORKERS = 3


class Load:
    """A load generator that opens a new connection for each request, so that every web worker gets some."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.answers: list[dict[str, int]] = []
        self.is_over = False

    async def visit(self) -> None:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as session:
            while not self.is_over:
                async with session.post(self.url) as response:
                    assert response.status == 200, await response.text()
                    self.answers.append(await response.json())

    async def served_by_all(self) -> set[int]:
        """Wait for 100 more visits and until every web worker has served one, and return the workers."""
        start = len(self.answers) + 16  # Skip the requests that may already be in flight.
        async with asyncio.timeout(2 * BOUND):
            while (
                len(workers := {each["worker"] for each in self.answers[start:]}) < WORKERS
                or len(self.answers) < start + 100
            ):
                await asyncio.sleep(0.01)
        return workers


async def test_each_visit_counts_once_while_the_leader_is_killed(tmp_path: Path) -> None:
    """[ACTOR-64] [ACTOR-69] No request fails, no web worker is replaced, and the server shuts down
    gracefully.
    """
    async with started("visits", tmp_path) as dev:
        load = Load((await dev.wait_for_line(r"Listening at: (\S+)"))[1] + "/visits/home")
        async with asyncio.TaskGroup() as group:
            for _ in range(8):
                group.create_task(load.visit())
            workers = await load.served_by_all()
            dev.type("kill")
            await dev.wait_for_line(KILLED)
            assert await load.served_by_all() == workers
            load.is_over = True
        dev.type("quit")
        await dev.wait_for_line("Shutting down: Master")
        await dev.wait_for_exit(130)
    assert sorted(each["visit"] for each in load.answers) == list(range(1, len(load.answers) + 1))

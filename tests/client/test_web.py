"""The web applications of `casty/docs/guides/clients.md` keep serving while the leader is killed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import aiohttp
import pytest

import casty
from casty.docs.examples.visits import Page, Visit
from tests.client.member import members
from tests.processes.nodes import BOUND
from tests.support import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WORKERS = 3
SERVERS = {
    "gunicorn": "--preload --no-control-socket --bind fd://{fd} casty.docs.examples.visits_flask:app",
    "uvicorn": "--timeout-worker-healthcheck 60 --fd {fd} casty.docs.examples.visits_fastapi:app",
}


@contextlib.contextmanager
def serving(server: str, seeds: str, log: Path) -> Generator[tuple[subprocess.Popen[bytes], str]]:
    """The server and its URL. All its processes are killed at the end."""
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("wb") as output:
        fd, url = listener.fileno(), f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [sys.executable, "-m", server, f"--workers={WORKERS}", *SERVERS[server].format(fd=fd).split()]
        process = subprocess.Popen(
            command,
            env=os.environ | {"SEEDS": seeds},
            pass_fds=[fd],
            stdout=output,
            stderr=output,
            cwd=ROOT,
            start_new_session=True,
        )
    with process:
        try:
            yield process, url
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


class Load:
    """Visits a page without a pause. Each visit has a new connection, so that all workers get some."""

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
        """Waits for 100 more visits, and until each worker has served one of them. Returns the workers."""
        start = len(self.answers) + 16  # those before may have begun earlier
        async with asyncio.timeout(2 * BOUND):
            while (
                len(workers := {each["worker"] for each in self.answers[start:]}) < WORKERS
                or len(self.answers) < start + 100
            ):
                await asyncio.sleep(0.01)
        return workers


@pytest.mark.parametrize("server", SERVERS)
async def test_each_visit_counts_once_while_the_leader_is_killed(server: str, tmp_path: Path) -> None:
    """[ACTOR-64] [ACTOR-69] No request fails, no worker is replaced, and the server ends in order."""
    log = tmp_path / "log"
    with members(3) as nodes:
        seeds = [each.address for each in nodes.values()]
        with serving(server, ",".join(seeds), log) as (process, url):
            load = Load(f"{url}/visits/home")
            async with casty.connect(seeds) as client:
                async with asyncio.TaskGroup() as group:
                    for _ in range(8):
                        group.create_task(load.visit())
                    workers = await load.served_by_all()
                    await client.wait_ready(BOUND)
                    nodes[str(client.leader_id)].process.kill()
                    assert await load.served_by_all() == workers
                    load.is_over = True
                last = await client.ref("page/home", Page).ask(Visit(), timeout=BOUND)
            assert sorted(each["visit"] for each in load.answers) == list(range(1, last))
            process.terminate()
            assert process.wait(BOUND) == 0
    assert "Traceback" not in log.read_text()

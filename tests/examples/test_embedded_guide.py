"""Tests that follow the guide to embedded mode with real processes, using the page's code and commands."""

import re
import shlex
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from tests.examples.terminal import Terminal, output_of, running
from tests.project.documents import GUIDE, blocks
from tests.support import DOCS

pytestmark = [pytest.mark.processes, pytest.mark.extended]

PAGE = (DOCS / "guides" / "application.md").read_text(encoding="utf-8")
CODE = {name: code.strip() for name, (code, _) in blocks(GUIDE).items()}
LIKES, WEB = CODE["likes"], CODE["web"]
WITH_PORT, AS_CLIENT = re.findall(r"`(casty\.(?:embedded|connect)\(.*?\))`", PAGE)
SECTION = PAGE.partition("## Embed Casty in your application")[2].partition("## Run a web server")[0]
START, CURL, EXPORT, RESTORE, JOIN, ADD, MOVE = re.findall(r"```sh\n(.*?)\n```", SECTION, re.DOTALL)
MAKE_DIRECTORY, SERVE = START.splitlines()
WITHOUT_PORT = 'casty.embedded("data", setup, archive="backups")'
RESUME = """
import asyncio

import casty
from likes import setup

async def main() -> None:
    async with casty.embedded("data", setup, archive="backups") as system:
        await system.resume_actors()

asyncio.run(main())
"""

# The embedded node logs the port that it was given.
ENABLE_LOG = "\nimport logging\nlogging.basicConfig(level=logging.INFO)\n"


class Reader:
    """A reader of the guide, who runs its commands with ephemeral ports instead of the fixed ones."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._ports: dict[str, str] = {}

    def _with_real_ports(self, text: str) -> str:
        text = re.sub(r"(?<=port[ =])800\d", "0", text)
        return re.sub(r"(?<=:)800\d", lambda match: self._ports[match[0]], text)

    async def start(self, command: str) -> Terminal:
        arguments = shlex.split(self._with_real_ports(command))
        return await self._stack.enter_async_context(running(arguments, self._folder))

    async def run(self, command: str) -> str:
        return await output_of(self._with_real_ports(command), self._folder)

    async def start_server(self, call: str) -> Terminal:
        code = WEB.replace(WITHOUT_PORT, self._with_real_ports(call))
        (self._folder / "web.py").write_text(code + ENABLE_LOG)
        server = await self.start(SERVE)
        if call == WITH_PORT:
            self._ports["8001"] = (await server.wait_for_line(r"n1 listens on [\d.]+:(\d+)"))[1]
        self._ports["8000"] = (await server.wait_for_line(r"running on http://[\d.]+:(\d+)"))[1]
        return server

    async def start_node(self, command: str) -> Terminal:
        (port,) = re.findall(r"--port (\d+)", command)
        node = await self.start(command)
        self._ports[port] = (await node.wait_for_line(r'^READY .*"listen": "[\d.]+:(\d+)"'))[1]
        return node

    async def like(self) -> int:
        *_, method, url = self._with_real_ports(CURL).split()
        async with aiohttp.request(method, url, raise_for_status=True) as response:
            return int(await response.text())


async def test_fastapi_application_survives_a_kill_and_grows_to_three_nodes(tmp_path: Path) -> None:
    """[ACTOR-98]"""
    (tmp_path / "likes.py").write_text(LIKES)
    async with AsyncExitStack() as stack:
        reader = Reader(tmp_path, stack)
        await reader.run(MAKE_DIRECTORY)
        server = await reader.start_server(WITHOUT_PORT)
        assert await reader.like() == 1

        second_server = await reader.start(SERVE)
        await second_server.wait_for_line(rf"in use by process {server.process.pid}.*Waiting up to 15 s")
        server.process.kill()
        await second_server.wait_for_line("running on http")
        second_server.process.kill()
        await second_server.process.wait()

        server = await reader.start_server(WITH_PORT)
        assert await reader.like() == 2
        for command in JOIN.splitlines():
            await reader.start_node(command)
        assert "3 of 3 voters" in await reader.run(ADD)
        assert await reader.like() == 3

        server.process.terminate()
        await server.wait_for_line("Application shutdown complete")
        first_node = await reader.start_node(MOVE)
        await reader.start_server(AS_CLIENT)
        assert await reader.like() == 4
        first_node.process.kill()
        assert await reader.like() == 5


@pytest.mark.slow
async def test_application_without_a_port_is_exported_and_restored_from_its_archive(tmp_path: Path) -> None:
    """[ACTOR-124]"""
    (tmp_path / "likes.py").write_text(LIKES)
    async with AsyncExitStack() as stack:
        reader = Reader(tmp_path, stack)
        await reader.run(MAKE_DIRECTORY)
        server = await reader.start_server(WITHOUT_PORT)
        await server.wait_for_line("began the chain")
        await reader.run(EXPORT)
        assert (tmp_path / "likes.db").exists()
        assert await reader.like() == 1
        server.process.terminate()
        await server.wait_for_line("Application shutdown complete")

        for command in RESTORE.splitlines():
            await reader.run(command)
        (tmp_path / "resume.py").write_text(RESUME)
        await reader.run("python resume.py")
        await reader.start_server(WITH_PORT)
        assert "paused" not in await reader.run("casty status --seeds 127.0.0.1:8001")
        assert await reader.like() == 2

"""The `webchat` example on three processes, while one of them stops or is killed."""

import asyncio
import re
import shlex
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import aiohttp
import pytest
from playwright.async_api import expect

from tests.cluster.harness import free_port
from tests.examples.pages import block_of
from tests.examples.terminal import Terminal, started
from tests.processes.nodes import BOUND
from tests.support.browser import page_at

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@dataclass
class Server:
    terminal: Terminal
    url: str


@asynccontextmanager
async def three_servers(folder: Path) -> AsyncGenerator[list[Server]]:
    """Run the commands of the example's page, on free ports."""
    lines = re.sub(r"\b800\d\b", lambda _: str(free_port()), block_of("webchat", "sh"))
    seeds = [f"127.0.0.1:{port}" for port in re.findall(r"--port (\d+)", lines)]
    async with AsyncExitStack() as stack:
        servers: list[Server] = []
        for line in re.sub(r"--web-port \d+", "--web-port 0", lines).splitlines():
            command = ["env", "PYTHONUNBUFFERED=1", *shlex.split(line), "--seeds", *seeds]
            terminal = await stack.enter_async_context(started("webchat", folder, command))
            servers.append(Server(terminal, (await terminal.wait_for_line(r"Running on (\S+)"))[1]))
        yield servers


class User:
    """A stand-in for a browser, which records the events that it reads."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.socket = socket
        self.present: list[str] = []
        self.lines: list[str] = []
        self.gaps: list[str] = []

    async def read(self) -> bool:
        """Read one event. Return False if the server has closed the socket."""
        frame = await self.socket.receive(timeout=BOUND)
        if frame.type is not aiohttp.WSMsgType.TEXT:
            return False
        match frame.json():
            case {"present": names}:
                self.present = names
            case {"gap": reason}:
                self.gaps.append(reason)
            case event:
                self.lines.append(f"{event['user']}: {event['text']}")
        return True

    async def wait_for_presence(self, *names: str) -> None:
        async with asyncio.timeout(BOUND):
            while self.present != [*names]:
                assert await self.read()

    async def wait_for_line(self, line: str) -> None:
        async with asyncio.timeout(BOUND):
            while line not in self.lines[-1:]:
                assert await self.read()


@asynccontextmanager
async def chatting(servers: list[Server]) -> AsyncGenerator[list[User]]:
    """Connect one user to each server, and check that presence and messages reach all of them."""
    names = "ann", "bob", "eve"
    async with aiohttp.ClientSession() as session, AsyncExitStack() as stack:
        users = [
            User(await stack.enter_async_context(session.ws_connect(f"{server.url}/rooms/lobby/{name}")))
            for server, name in zip(servers, names, strict=True)
        ]
        for user in users:
            await user.wait_for_presence(*names)
        for name, speaker in zip(names, users, strict=True):
            await speaker.socket.send_str("hello")
            for user in users:
                await user.wait_for_line(f"{name}: hello")
        for user in users:
            assert user.lines == ["ann: hello", "bob: hello", "eve: hello"]
            user.lines.clear()
            user.gaps.clear()  # On a busy machine, the servers may have been slow to connect.
        yield users


async def test_a_graceful_stop_loses_no_message_and_causes_no_gap(tmp_path: Path) -> None:
    """[ACTOR-144] [ACTOR-145] The server stops while its user is sending."""

    async def keep_typing(user: User) -> None:
        with suppress(ConnectionError):
            for number in count():
                await user.socket.send_str(str(number))
                await asyncio.sleep(0.002)

    async with three_servers(tmp_path) as servers, chatting(servers) as (ann, bob, eve):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_typing(eve))
            await eve.wait_for_line("eve: 200")
            servers[2].terminal.process.terminate()
            while await eve.read():
                pass
        await servers[2].terminal.wait_for_exit()

        for user in (ann, bob):
            await user.wait_for_presence("ann", "bob")
        await ann.socket.send_str("still here")
        for user in (ann, bob):
            await user.wait_for_line("ann: still here")
            assert user.lines[:-1] == [f"eve: {number}" for number in range(len(user.lines) - 1)]
            assert user.lines[: len(eve.lines)] == eve.lines
            assert user.gaps == []
        assert ann.lines == bob.lines


async def test_a_killed_server_causes_a_gap_and_its_user_leaves(tmp_path: Path) -> None:
    """[ACTOR-144] [ACTOR-145]"""
    async with three_servers(tmp_path) as servers, chatting(servers) as (ann, bob, eve):
        servers[0].terminal.process.kill()
        assert not await ann.read()
        for user in (bob, eve):
            await user.wait_for_presence("bob", "eve")
            assert set(user.gaps) == {"connection"}
        await bob.socket.send_str("still here")
        await eve.wait_for_line("bob: still here")


@pytest.mark.needs("chromium")
async def test_the_page_shows_messages_presence_and_gaps(tmp_path: Path) -> None:
    async with (
        three_servers(tmp_path) as servers,
        page_at(f"{servers[0].url}/?ann") as ann,
        page_at(f"{servers[1].url}/?bob") as bob,
    ):
        await expect(bob.get_by_role("status")).to_have_text("Here: ann, bob")
        await bob.get_by_label("Message").fill("<b>hello</b>")
        await bob.keyboard.press("Enter")
        await expect(ann.get_by_role("log")).to_contain_text("bob: <b>hello</b>")

        servers[1].terminal.process.kill()
        await expect(bob.get_by_role("status")).to_contain_text("Disconnected")
        await expect(ann.get_by_role("status")).to_have_text("Here: ann")
        await expect(ann.get_by_role("log")).to_contain_text("may be missing")

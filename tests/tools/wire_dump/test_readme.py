"""Every wire-dump command in its own README and the main one runs and prints the output shown."""

import asyncio
import re
import shlex
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from tests.cluster.harness import free_port
from tests.project.documents import README
from tests.support import ROOT
from wire_dump.arguments import COMMANDS

PAGE = (ROOT / "tools" / "wire_dump" / "README.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL)
[MAIN_BLOCK] = re.findall(r"```console\n(\$ \./tools/wire-dump.*?)```", README, re.DOTALL)
EXAMPLES = [
    (found[1], found[2])
    for block in [*BLOCKS, MAIN_BLOCK]
    for found in re.finditer(r"\$ (.*)\n((?:(?!\$ ).*\n)*)", block)
]
[RELAY_RECIPE] = re.findall(r"```sh\n(tools/wire-dump live .*?)```", PAGE, re.DOTALL)
PROGRAMS = {"tools/wire-dump": [sys.executable, "tools/wire-dump"], "casty": [sys.executable, "-m", "casty"]}


@pytest.mark.parametrize(("command", "output"), EXAMPLES, ids=[command for command, _ in EXAMPLES])
@pytest.mark.platforms("linux", "darwin", reason="the examples are for a POSIX shell")
def test_every_example_prints_the_output_on_the_page(command: str, output: str) -> None:
    """Each example is run in a shell from the root of the checkout."""
    tool = f"{shlex.quote(sys.executable)} tools/wire-dump"
    done = subprocess.run(
        command.removeprefix("./").replace("tools/wire-dump", tool, 1),
        shell=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
        check=False,
        timeout=200,
    )
    assert done.stdout == output


@asynccontextmanager
async def running(command: str) -> AsyncGenerator[asyncio.subprocess.Process]:
    """Run a command of the page until the block ends, with its standard error merged into its output."""
    program, *arguments = shlex.split(command)
    process = await asyncio.create_subprocess_exec(
        *PROGRAMS[program], *arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=ROOT
    )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@pytest.mark.extended
@pytest.mark.processes
async def test_the_recipe_for_three_nodes_shows_votes_and_appends_without_a_warning() -> None:
    """The commands run as written, except that each port is replaced with an ephemeral one."""
    port_pattern = re.compile(r"\b[89]00\d\b")
    ports = {port: str(free_port()) for port in set(port_pattern.findall(RELAY_RECIPE))}
    live_command, *node_commands = port_pattern.sub(lambda port: ports[port[0]], RELAY_RECIPE).splitlines()
    assert len(node_commands) == 3
    types: set[str] = set()
    followers: set[str] = set()
    async with AsyncExitStack() as stack, asyncio.timeout(100):
        live = await stack.enter_async_context(running(live_command))
        assert live.stdout is not None
        for _ in node_commands:
            assert (await live.stdout.readline()).startswith(b"wire-dump: 127.0.0.1:")
        for command in node_commands:
            await stack.enter_async_context(running(command))
        while len(followers) < 2:
            line = (await live.stdout.readline()).decode()
            assert line, "wire-dump has exited"
            assert not line.startswith("wire-dump:"), line
            if frame := re.search(r"n\d (?:→|->) (n\d) +(\w+)", line):
                receiver, frame_type = frame.groups()
                types.add(frame_type)
                if frame_type == "APPEND_ENTRIES_REQ":
                    followers.add(receiver)
    assert types == {"VOTE_REQUEST", "VOTE_RESPONSE", "APPEND_ENTRIES_REQ"}


def test_the_page_has_examples_and_names_every_command() -> None:
    assert len(EXAMPLES) >= 8
    for name in COMMANDS:
        assert name in PAGE or name == "show"

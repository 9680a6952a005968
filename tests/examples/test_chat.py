"""The chat example, in one process and in two."""

from pathlib import Path

import pytest

from tests.cluster.harness import free_port
from tests.examples.pages import block_of, commands_of
from tests.examples.terminal import started

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LINES = sorted(block_of("chat", "text").splitlines())


def printed(output: str) -> list[str]:
    """Return the sorted lines that the chat example printed, without its log messages."""
    return sorted(line for line in output.splitlines() if line.startswith(("Room", "[")) or " sees " in line)


async def test_the_command_prints_what_the_page_says(tmp_path: Path) -> None:
    async with started("chat", tmp_path, [*commands_of("chat")[0], f"--port={free_port()}"]) as both:
        await both.wait_for_exit()
    assert printed(both.output) == LINES


async def test_two_processes_of_one_script_chat(tmp_path: Path) -> None:
    """[VALUE-2] Both processes run the same script as `__main__`, so its types need no registration."""
    command = ["python", "-u", "chat.py", f"--port={free_port()}"]
    async with started("chat", tmp_path, [*command, "host"]) as host:
        await host.wait_for_line("started")
        async with started("chat", tmp_path, [*command, "guest"]) as guest:
            await guest.wait_for_exit()
        await host.wait_for_exit()
    assert printed(guest.output) == ["guest sees ['guest', 'host']"]
    assert printed(host.output + guest.output) == LINES

"""Run an example as a reader would: in a fresh directory, with the files and command on its page."""

import asyncio
import os
import re
import shutil
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.examples.pages import EXAMPLES, commands_of, files_of
from tests.processes.nodes import BOUND

KILLED = r"^dev \| (n\d) was killed"
"""Matches the line that `casty dev` prints after the `kill` command."""

FREE_PORTS = "--port=0", "--http=0"
"""The options that make `casty dev` use ephemeral ports."""


class Terminal:
    def __init__(self, process: Process, keyboard: int) -> None:
        self.process = process
        self._keyboard = keyboard
        self.output = ""

    def type(self, line: str) -> None:
        os.write(self._keyboard, f"{line}\n".encode())

    async def wait_for_line(self, pattern: str) -> re.Match[str]:
        """Read the output until a line matches `pattern`, and return the match."""
        assert self.process.stdout is not None
        async with asyncio.timeout(2 * BOUND):
            while line := (await self.process.stdout.readline()).decode():
                self.output += line
                if found := re.search(pattern, line):
                    return found
        raise AssertionError(f"the program ended without {pattern!r}")

    async def wait_for_exit(self, status: int = 0) -> None:
        """Read the remaining output, and assert that the process exits with `status` and without a
        traceback.
        """
        assert self.process.stdout is not None
        async with asyncio.timeout(2 * BOUND):
            self.output += (await self.process.stdout.read()).decode()
            assert await self.process.wait() == status
        assert "Traceback" not in self.output


def _environment() -> dict[str, str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return os.environ | {"PATH": path, "GUNICORN_CMD_ARGS": "--no-control-socket"}


async def output_of(script: str, folder: Path) -> str:
    """Run a shell script in `folder`, assert that it succeeds, and return its output."""
    shell = await asyncio.create_subprocess_shell(
        script, cwd=folder, env=_environment(), stdout=PIPE, stderr=STDOUT
    )
    output, _ = await shell.communicate()
    assert shell.returncode == 0, output
    return output.decode().replace(os.linesep, "\n").strip()


@asynccontextmanager
async def started(name: str, folder: Path, command: list[str] | None = None) -> AsyncGenerator[Terminal]:
    """Copy an example's files into `folder` and run `command`, by default the one on the example's page."""
    for file in files_of(name):
        shutil.copy(EXAMPLES / file, folder)
    if command is None:
        command = [*commands_of(name)[0], *FREE_PORTS]
    async with running(command, folder) as terminal:
        yield terminal


@asynccontextmanager
async def running(command: list[str], folder: Path) -> AsyncGenerator[Terminal]:
    """Run a command in a terminal of its own, and interrupt it at the end of the block."""
    keyboard, tty = os.openpty()
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, env=_environment(), stdin=tty, stdout=PIPE, stderr=STDOUT, start_new_session=True
    )
    os.close(tty)
    terminal = Terminal(process, keyboard)
    try:
        yield terminal
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGINT)  # `casty dev` then stops its children.
        rest, _ = await process.communicate()
        os.close(keyboard)
        print(terminal.output + rest.decode())  # pytest shows it after a failure

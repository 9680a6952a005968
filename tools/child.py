"""The process launcher of the tests, stress tests and benchmarks.

`spawn` starts any command, and `Child` controls the running process. `start` combines the two for a Python
script that prints its address, and then answers each line of standard input with a line of JSON.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Self


async def spawn(
    *command: str,
    cwd: Path | None = None,
    variables: Mapping[str, str] = {},
    stdin: int = PIPE,
    stdout: int | IO[bytes] = PIPE,
    stderr: IO[bytes] | None = None,
    pass_fds: Sequence[int] = (),
) -> Process:
    """Start a command in a new session, with `variables` added to its environment.

    The session lets `Child.kill` reach the command's descendants. Linux also shares the processors among
    sessions, so one busy child cannot starve the others.
    """
    return await asyncio.create_subprocess_exec(
        *command,
        cwd=cwd,
        env={**os.environ, **variables},
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        pass_fds=pass_fds,
        start_new_session=True,
    )


class Child:
    """A process that `spawn` has started. Leaving an `async with` block calls `stop`."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.listen = ""
        """The address that the process listens on, once it has printed one."""

    @property
    def pid(self) -> int:
        return self.process.pid

    def signal(self, number: int) -> None:
        """Send a signal to the process, but not to its descendants."""
        os.kill(self.pid, number)

    def write_line(self, line: str) -> None:
        """Write a line to the process's standard input."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n".encode())

    async def read_line(self) -> str:
        """Return the next line of standard output with its newline, or an empty string at the end."""
        assert self.process.stdout is not None
        return (await self.process.stdout.readline()).decode(errors="replace")

    async def command(self, text: str) -> Any:
        """Send a line and return the decoded JSON reply. Raise ValueError if the process exits instead."""
        self.write_line(text)
        return json.loads(await self.read_line())

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit status. Its output can still be read."""
        return await self.process.wait()

    async def kill(self) -> int:
        """Send SIGKILL to whatever still runs in the process's group, and return the process's exit status.

        On Windows, which cannot kill a group, only the process itself is terminated.
        """
        # macOS raises PermissionError if the group has only zombies.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if sys.platform == "win32":
                self.process.kill()
            else:
                os.killpg(self.process.pid, signal.SIGKILL)
        return await self._wait_and_close()

    async def stop(self) -> int:
        """Close standard input to ask the process to exit, and return its exit status."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        return await self._wait_and_close()

    async def _wait_and_close(self) -> int:
        # Since Python 3.13, `wait` leaves the pipes open. `communicate` would close them, but it fails while
        # another task is waiting for a reply.
        status = await self.process.wait()
        self.process._transport.close()  # type: ignore[attr-defined] # there is no public way
        return status

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()


async def start(
    script: str,
    *arguments: str,
    python: str = sys.executable,
    errors: IO[bytes] | None = None,
    variables: Mapping[str, str] = {},
) -> Child:
    """Start a Python script, and wait until it has printed its address.

    The script's standard error goes to `errors`, and `variables` are added to its environment. If it exits
    without printing anything, the result's `listen` is empty.
    """
    child = Child(await spawn(python, script, *arguments, stderr=errors, variables=variables))
    try:
        child.listen = (await child.read_line()).strip()
    except BaseException:  # A canceled caller never gets the child, so nobody else could stop it.
        await child.kill()
        raise
    return child


async def read_line() -> str:
    """Read a line of this process's own standard input without blocking the event loop. Scripts call this."""
    return await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)

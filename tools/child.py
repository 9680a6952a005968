"""`Child`, a script in another process that reads commands from standard input and answers in JSON."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Mapping
from typing import IO, Any


class Child:
    """A running script. It ends when its standard input is closed."""

    def __init__(self, process: asyncio.subprocess.Process, listen: str) -> None:
        self.listen = listen
        """The address that it printed first."""
        self._process = process

    async def command(self, text: str) -> Any:
        """Sends a line and returns the answer."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(f"{text}\n".encode())
        return json.loads(await self._process.stdout.readline())

    @property
    def pid(self) -> int:
        return self._process.pid

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    async def kill(self) -> int:
        """Sends SIGKILL, unless it has ended by itself. Returns its exit status."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        return await self._ended()

    async def stop(self) -> int:
        """Closes its standard input and waits for the end. Returns its exit status."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        return await self._ended()

    async def _ended(self) -> int:
        """Since Python 3.13, `wait` leaves pipes open. `communicate` would fail while an answer is awaited."""
        status = await self._process.wait()
        self._process._transport.close()  # type: ignore[attr-defined] # there is no public way
        return status

    async def __aenter__(self) -> Child:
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
    """Starts a script and waits until it has printed its address. `errors` gets its standard error.

    The `variables` are added to its environment.
    """
    process = await asyncio.create_subprocess_exec(
        python,
        script,
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=errors,
        env={**os.environ, **variables},
        start_new_session=True,  # Linux shares the processors among sessions
    )
    assert process.stdout is not None
    try:
        listen = await process.stdout.readline()
    except BaseException:  # the caller gives up
        await Child(process, "").kill()
        raise
    return Child(process, listen.decode(errors="replace").strip())


async def read_line() -> str:
    """In the child: the next line of standard input, read in a thread."""
    return await asyncio.get_running_loop().run_in_executor(None, sys.stdin.readline)

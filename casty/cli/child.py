"""`Child`: a process that a command starts, reads and ends. A node among them prints a READY line."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

STOP_SECONDS: Final = 15.0
"""Longer than the actors of a node have by default."""
PIPE_SECONDS: Final = 1.0
"""How long the output is read after the end. A grandchild may keep the pipe open."""


class Child(asyncio.SubprocessProtocol):
    """One run of a program, in a session of its own. `show` gets each line of both outputs, except READY."""

    _transport: asyncio.SubprocessTransport

    def __init__(self, show: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[dict[str, Any] | None] = loop.create_future()
        """The fields of the READY line; None if the process has ended without one."""
        self.ended: asyncio.Future[int] = loop.create_future()
        """The exit status, after all output; the negative number of a signal that has ended it."""
        self._show = show
        self._rest = b""

    @classmethod
    async def start(
        cls, command: Sequence[str], environment: Mapping[str, str], show: Callable[[str], None]
    ) -> Child:
        """Raises OSError. A node ends with its standard input, so it never outlives this process."""
        _, child = await asyncio.get_running_loop().subprocess_exec(
            lambda: cls(show),
            *command,
            stderr=asyncio.subprocess.STDOUT,
            env={**os.environ, "CASTY_EXIT_ON_EOF": "1", "PYTHONUNBUFFERED": "1", **environment},
            start_new_session=True,
        )
        return child

    @property
    def pid(self) -> int:
        return self._transport.get_pid()

    async def end(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Sends the signal, and kills the process and its group if it does not end in time."""
        if not self.ended.done():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)
            await asyncio.wait([self.ended], timeout=STOP_SECONDS)
            self.kill()
            await asyncio.wait([self.ended])

    def kill(self) -> None:
        """Kills the process and its group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS raises the second one
            os.killpg(self.pid, signal.SIGKILL)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.SubprocessTransport)
        self._transport = transport

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            if line.startswith(b'READY {"listen"') and not self.ready.done():
                self.ready.set_result(json.loads(line.removeprefix(b"READY ")))
            else:
                self._show(line.decode(errors="replace"))

    def process_exited(self) -> None:
        asyncio.get_running_loop().call_later(PIPE_SECONDS, self._transport.close)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._rest:
            self._show(self._rest.decode(errors="replace"))
        self._transport.close()
        if not self.ready.done():
            self.ready.set_result(None)
        self.ended.set_result(self._transport.get_returncode() or 0)

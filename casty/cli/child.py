"""`Child`: a process that a command starts, reads and ends. A node among them prints a READY line."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from casty.cli import supervisor

PIPE_SECONDS: Final = 1.0
"""How long `ended` waits for the rest of the output. A grandchild may keep the pipe open."""


@contextlib.contextmanager
def temporary_folder(prefix: str) -> Generator[Path]:
    """A folder for children. After `kill -9` of this process, it is deleted when they have ended."""
    with (temporary := tempfile.TemporaryDirectory(prefix=prefix)) as folder:
        command = ["/bin/sh", "-c", 'read -r _; command -p rm -rf -- "$0"', folder]
        with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as cleaner:
            assert cleaner.stdin is not None
            os.set_inheritable(cleaner.stdin.fileno(), True)  # each supervisor keeps the pipe open
            try:
                yield Path(folder)
            finally:
                try:
                    temporary.cleanup()  # first, because this process may be killed meanwhile
                finally:
                    cleaner.kill()


class Child(asyncio.SubprocessProtocol):
    """One run of a program under a supervisor, so neither it nor a descendant outlives this process. `show`
    gets each line of both outputs, except READY."""

    _transport: asyncio.SubprocessTransport

    def __init__(self, show: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[dict[str, Any] | None] = loop.create_future()
        """The fields of the READY line; None if the process has ended without one."""
        self.ended: asyncio.Future[int] = loop.create_future()
        """The exit status, after all output; the negative number of a signal that has ended it. Descendants
        may run on until `end`."""
        self.pid = 0
        self._show = show
        self._rest = b""
        self._reports: list[str] = []
        self._has_reported = asyncio.Event()
        self._is_gone = asyncio.Event()

    @classmethod
    async def start(
        cls, command: Sequence[str], environment: Mapping[str, str], show: Callable[[str], None]
    ) -> Child:
        """Raises OSError."""
        own = {supervisor.COMMAND: json.dumps(command), "CASTY_EXIT_ON_EOF": "1", "PYTHONUNBUFFERED": "1"}
        _, child = await asyncio.get_running_loop().subprocess_exec(
            lambda: cls(show),
            *(sys.executable, "-I", "-S", supervisor.__file__),
            env={**os.environ, **own, **environment},
            start_new_session=True,
            close_fds=False,  # for `temporary_folder`
        )
        try:
            await child._has_reported.wait()
            if not child.pid:
                raise OSError(f"{command[0]} has not started: {' '.join(child._reports)}")
        except BaseException:
            await child.end()
            raise
        return child

    async def end(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Sends SIGTERM or SIGKILL to the process and its descendants, and waits until all have ended. It kills
        those that do not end in time."""
        self.send(number)
        await self._is_gone.wait()

    def send(self, number: signal.Signals) -> None:
        """As `end`, but does not wait."""
        pipe = self._transport.get_pipe_transport(0)
        assert isinstance(pipe, asyncio.WriteTransport)
        if not pipe.is_closing():
            pipe.write(bytes([number]))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.SubprocessTransport)
        self._transport = transport

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd == 2:
            self._note_reports(data)
            return
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            if line.startswith(b'READY {"listen"') and not self.ready.done():
                self.ready.set_result(json.loads(line.removeprefix(b"READY ")))
            else:
                self._show(line.decode(errors="replace"))

    def _note_reports(self, data: bytes) -> None:
        self._reports += data.decode(errors="replace").splitlines()
        if self._reports[0].isdecimal():
            self.pid = int(self._reports[0])
        self._has_reported.set()
        if self._status is not None:
            asyncio.get_running_loop().call_later(PIPE_SECONDS, self._note_end)

    @property
    def _status(self) -> int | None:
        match self._reports:
            case [_, status, *_] if status.removeprefix("-").isdecimal():
                return int(status)
            case _:
                return None

    def _note_end(self) -> None:
        if self._rest:
            self._show(self._rest.decode(errors="replace"))
            self._rest = b""
        if not self.ready.done():
            self.ready.set_result(None)
        if not self.ended.done():
            self.ended.set_result(-signal.SIGKILL if self._status is None else self._status)

    def process_exited(self) -> None:
        if self.pid and self._transport.get_returncode():  # the supervisor itself was killed
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)
        asyncio.get_running_loop().call_later(PIPE_SECONDS, self._transport.close)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport.close()
        self._note_end()
        self._has_reported.set()
        self._is_gone.set()

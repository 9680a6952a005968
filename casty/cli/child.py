"""Start, monitor and stop the subprocesses of `casty dev` and `casty demo`."""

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
from casty.cli.supervisor import SIGKILL

PIPE_SECONDS: Final = 1.0
"""How long to wait for remaining output after a process exits; a grandchild may keep the pipe open."""

# On Windows, a hidden console replaces a new session: neither Ctrl-C nor closing the window reaches it.
_CREATION_FLAGS: Final[int] = getattr(subprocess, "CREATE_NO_WINDOW", 0)

# It retries because a process that is being killed may close the pipe before its files, which cannot be
# removed until then.
_WINDOWS_CLEANER: Final = """
import os, shutil, sys, time
sys.stdin.read()
deadline = time.monotonic() + 10
while os.path.exists(sys.argv[1]) and time.monotonic() < deadline:
    shutil.rmtree(sys.argv[1], ignore_errors=True)
    time.sleep(0.1)
"""


def _cleaner_command(folder: str) -> list[str]:
    """Return a command that removes `folder` once its standard input is closed."""
    if sys.platform == "win32":
        program = [sys.executable, "-I", "-S", "-c", _WINDOWS_CLEANER]
    else:
        program = ["/bin/sh", "-c", 'read -r _; command -p rm -rf -- "$0"']
    return [*program, folder]


@contextlib.contextmanager
def temporary_folder(prefix: str) -> Generator[Path]:
    """Create a temporary directory for subprocesses that is removed even if this process is killed."""
    with (
        (temporary := tempfile.TemporaryDirectory(prefix=prefix)) as folder,
        subprocess.Popen(
            _cleaner_command(folder),
            stdin=subprocess.PIPE,
            start_new_session=True,
            creationflags=_CREATION_FLAGS,
        ) as cleaner,
    ):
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
    """A supervised subprocess. Neither it nor its descendants outlive this process.

    `show` is called with each line of stdout and stderr, except the READY line that a node prints on
    startup.
    """

    _transport: asyncio.SubprocessTransport

    def __init__(self, show: Callable[[str], None]) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[dict[str, Any] | None] = loop.create_future()
        """Resolves to the fields of the READY line, or None if the process exits without printing one."""
        self.ended: asyncio.Future[int] = loop.create_future()
        """Resolves to the exit status, or the negated signal number, once all output has been read.

        Descendants may keep running until `stop` is called.
        """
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
        """Start `command` under a supervisor. Raises OSError if it cannot be started."""
        own = {supervisor.COMMAND: json.dumps(command), "CASTY_EXIT_ON_EOF": "1", "PYTHONUNBUFFERED": "1"}
        if sys.platform == "win32":
            own["PYTHONIOENCODING"] = "utf-8"  # a pipe would otherwise get a legacy code page
        _, child = await asyncio.get_running_loop().subprocess_exec(
            lambda: cls(show),
            *(sys.executable, "-I", "-S", supervisor.__file__),
            env={**os.environ, **own, **environment},
            start_new_session=True,
            creationflags=_CREATION_FLAGS,
            close_fds=False,  # for `temporary_folder`
        )
        try:
            await child._has_reported.wait()
            if not child.pid:
                raise OSError(f"{command[0]} failed to start: {' '.join(child._reports)}")
        except BaseException:
            await child.stop()
            raise
        return child

    async def stop(self, number: int = signal.SIGTERM) -> None:
        """Signal the process tree and wait for it to exit, escalating to SIGKILL after a grace period."""
        self.send(number)
        await self._is_gone.wait()

    def send(self, number: int) -> None:
        """Send SIGTERM or SIGKILL to the process tree without waiting."""
        pipe = self._transport.get_pipe_transport(0)
        assert isinstance(pipe, asyncio.WriteTransport)
        if not pipe.is_closing():
            pipe.write(bytes([number]))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.SubprocessTransport)
        self._transport = transport

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd == 2:
            self._on_supervisor_output(data)
            return
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            if line.startswith(b'READY {"listen"') and not self.ready.done():
                self.ready.set_result(json.loads(line.removeprefix(b"READY ")))
            else:
                self._show(line.removesuffix(b"\r").decode(errors="replace"))

    def _on_supervisor_output(self, data: bytes) -> None:
        self._reports += data.decode(errors="replace").splitlines()
        if self._reports[0].isdecimal():
            self.pid = int(self._reports[0])
        self._has_reported.set()
        if self._status is not None:
            asyncio.get_running_loop().call_later(PIPE_SECONDS, self._on_exit)

    @property
    def _status(self) -> int | None:
        match self._reports:
            case [_, status, *_] if status.removeprefix("-").isdecimal():
                return int(status)
            case _:
                return None

    def _on_exit(self) -> None:
        if self._rest:
            self._show(self._rest.decode(errors="replace"))
            self._rest = b""
        if not self.ready.done():
            self.ready.set_result(None)
        if not self.ended.done():
            if self._status is None:
                self.ended.set_result(-SIGKILL)
            else:
                self.ended.set_result(self._status)

    def process_exited(self) -> None:
        is_supervisor_killed = bool(self._transport.get_returncode())
        if sys.platform != "win32" and self.pid and is_supervisor_killed:  # a job object needs no help
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, SIGKILL)
        asyncio.get_running_loop().call_later(PIPE_SECONDS, self._transport.close)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport.close()
        self._on_exit()
        self._has_reported.set()
        self._is_gone.set()

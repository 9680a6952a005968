"""A fork server that starts Python nodes without repeating their imports (`--preload`).

Imports take most of the CPU time of a short case. The server is a subprocess that imports the modules once.
Each node is a fork of it, with its own session, streams and environment, and runs the whole program.
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Self

from conformance.harness.node import fork_loop
from conformance.harness.node.fork_loop import ENDED, IMPORTED, MESSAGE, START, STARTED
from conformance.harness.process_reaper import MARK
from conformance.outcome import HarnessError

_PYTHON: Final = re.compile(r"(.*/)?python[\d.]*t?")


class PythonCommand(NamedTuple):
    """A command line that runs a Python program, split into the interpreter and the program."""

    interpreter: tuple[str, ...]
    """The Python executable and its options."""
    program: tuple[str, ...]
    """The script's path, or `-m` and a module name."""
    words: tuple[str, ...]
    """The words of the command before the program's arguments."""

    @classmethod
    def of(cls, command: Sequence[str]) -> Self | None:
        """Parse `python [OPTIONS] (SCRIPT | -m MODULE) ...`, or a script with a Python shebang.

        Return None for any other command.
        """
        words = tuple(command)
        if not _PYTHON.fullmatch(words[0]):
            script = shutil.which(words[0]) or words[0]
            interpreter = _interpreter_of(script)
            return cls(interpreter, (script,), words[:1]) if any(map(_PYTHON.fullmatch, interpreter)) else None
        at = 1
        while at < len(words) and re.fullmatch(r"-[bBEIOPqsSuv]+|-[WX].*", words[at]):
            at += 2 if words[at] in ("-W", "-X") else 1
        end = at + (2 if words[at : at + 1] == ("-m",) else 1)
        if end > len(words) or words[end - 1].startswith("-"):
            return None
        return cls(words[:at], words[at:end], words[:end])


def _interpreter_of(script: str) -> tuple[str, ...]:
    with contextlib.suppress(OSError), Path(script).open("rb") as file:
        if file.read(2) == b"#!":
            return tuple(file.readline(4096).decode(errors="surrogateescape").split())
    return ()


class ForkedProcess:
    """A node forked by the fork server, with the same interface as `asyncio.subprocess.Process`."""

    def __init__(self, pid: int, server: socket.socket) -> None:
        assert pid > 1, f"a signal to the group {pid} would reach other processes"
        self.pid = pid
        self.returncode: int | None = None
        self._server = server
        self._ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(server, self._read_status)

    async def wait(self) -> int:
        """Wait for the process to exit, and return its status, which is negative if a signal killed it.

        Raises:
            HarnessError: The fork server exited first, so the status is unknown.
        """
        await self._ended.wait()
        if self.returncode is None:
            raise HarnessError(f"the fork server exited before its node (process {self.pid})")
        return self.returncode

    def _read_status(self) -> None:
        asyncio.get_running_loop().remove_reader(self._server)
        with contextlib.suppress(OSError):
            self.returncode = _receive(self._server, ENDED)
        self._ended.set()


class ForkServer:
    """A subprocess that has imported a Python node's modules, and starts nodes quickly by forking.

    It runs one node at a time, and can be reused across event loops.
    """

    def __init__(self, command: Sequence[str], modules: Sequence[str], seconds: float) -> None:
        """Start the server, and block until it has imported `modules`. `seconds` bounds each wait.

        Raises:
            HarnessError: The command is not a Python program, or an import failed.
        """
        python = PythonCommand.of(command)
        if python is None:
            raise HarnessError(
                f"{command[0]!r} is not a Python program: expected `python SCRIPT`, `python -m "
                "MODULE`, or a script with a Python shebang"
            )
        self.mark = f"{os.environ.get(MARK, '')}/fork-{os.urandom(8).hex()}"
        """The server's `CONFORMANCE_RUN` value, which `/proc` also shows for every node that it forks."""
        self._words = python.words
        self._node: ForkedProcess | None = None
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(seconds)
        with tempfile.TemporaryFile() as errors:
            with theirs:
                self._process = subprocess.Popen(
                    [
                        *(*python.interpreter, fork_loop.__file__),
                        *(str(theirs.fileno()), str(os.getpid()), ",".join(modules), *python.program),
                    ],
                    stdin=subprocess.PIPE,  # as for a node: Python remembers whether a stream can seek
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    env=os.environ | {MARK: self.mark},
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            try:
                _receive(self._socket, IMPORTED)
            except OSError as error:
                self.close()
                errors.seek(0)
                output = errors.read().decode(errors="replace").strip().splitlines() or [str(error)]
                raise HarnessError(f"cannot import {', '.join(modules)}: {output[-1][:200]}") from None

    @property
    def pid(self) -> int:
        """The process id of the fork server itself."""
        return self._process.pid

    def can_start(self, command: Sequence[str]) -> bool:
        """Return whether the server is idle and `command` runs the program that it has preloaded."""
        is_free = self._process.poll() is None and (self._node is None or self._node.returncode is not None)
        return is_free and tuple(command[: len(self._words)]) == self._words

    def start(
        self, command: Sequence[str], environment: Mapping[str, str], streams: Sequence[int]
    ) -> ForkedProcess:
        """Fork a node, with the three descriptors in `streams` as its standard input, output and error.

        Raises:
            HarnessError: The server did not respond, or the child exited before running the program.
        """
        assert self.can_start(command), command
        request = json.dumps([command[len(self._words) :], dict(environment)]).encode()
        try:
            socket.send_fds(self._socket, [MESSAGE.pack(START, len(request))], streams)
            self._socket.sendall(request)
            self._node = ForkedProcess(_receive(self._socket, STARTED), self._socket)
        except OSError as error:
            self.close()  # a late response would be mistaken for the response to the next request
            raise HarnessError(f"the fork server failed to start a node: {error}") from None
        return self._node

    def close(self) -> None:
        """Kill the fork server. A node that it has forked keeps running."""
        with self._process, self._socket:
            self._process.kill()


def _receive(server: socket.socket, wanted: int) -> int:
    """Read a message of the kind `wanted` from the fork server, and return its number, or raise `OSError`."""
    data = server.recv(MESSAGE.size)
    if len(data) < MESSAGE.size:
        raise ConnectionResetError("it exited")
    kind, number = MESSAGE.unpack(data)
    if kind != wanted:
        raise ChildProcessError(f"the forked process exited with status {number}")
    return int(number)

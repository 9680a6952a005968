"""Manages an `ADAPTER node` process, along with its children, network and disk."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final

from conformance.harness.env import CaseEnv
from conformance.store import seccomp
from conformance.store.adapter import AdapterError, environment_of
from conformance.store.disk import Disk
from conformance.store.network import Network
from conformance.trace.record import Marked

LOG_BYTES_MAX: Final = 8 << 20


async def limit_logs(logs: Sequence[Path]) -> None:
    """Until it is cancelled, keeps only the end of each log that has become too long. Its writers append.

    What is written during a cut is lost. So the cut waits for a pause, unless the log is four times too long.
    """
    sizes: dict[Path, int] = {}
    while True:
        for log in logs:
            with contextlib.suppress(FileNotFoundError), log.open("r+b") as file:
                before, size = sizes.get(log), file.seek(0, os.SEEK_END)
                sizes[log] = size
                if size > (LOG_BYTES_MAX if size == before else 4 * LOG_BYTES_MAX):
                    end = os.pread(file.fileno(), LOG_BYTES_MAX // 2, size - LOG_BYTES_MAX // 2)
                    file.truncate(0)
                    os.pwrite(file.fileno(), b"[the suite has removed earlier output]\n" + end, 0)
        await asyncio.sleep(0.1)


class StoreNode:
    """Starts, pauses and kills a node, and marks that in the trace. `is_followed`: its disk sees its syncs."""

    def __init__(self, env: CaseEnv, network: Network, number: int, *, is_followed: bool) -> None:
        self.number = number
        self.name = f"n{number}"
        self.disk = Disk(env.folder / "nodes" / self.name / "disk")
        self.data = self.disk.folder / "data"
        """Some stores refuse a mount point."""
        self.data.mkdir(mode=0o700)
        self.log = self.disk.folder.with_name("stderr.txt")
        self.joins = 0
        """How often it has begun again with an empty directory."""
        self._env = env
        self._network = network
        self._is_followed = is_followed
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def exit_status(self) -> int | None:
        """None unless the node has ended by itself."""
        return None if self._process is None else self._process.poll()

    @property
    def runs(self) -> bool:
        return self._process is not None and self.exit_status is None

    def check_foreground(self) -> None:
        """Raises AdapterError if the adapter has ended without an error, and has left its node running."""
        if self.exit_status == 0 and self._network.processes_of(self.number):
            got = f"status 0 while processes of {self.name} still run; keep the node in the foreground"
            raise AdapterError("ADAPTER-1", "an adapter that does not exit before its node", got)

    def start(self) -> None:
        command = [*self._env.settings.command, "node"]
        self._mark("start", shlex.join(command))
        ours, theirs = socket.socketpair()
        with theirs, self.log.open("ab") as log:
            if self._is_followed:
                command = [sys.executable, "-IS", seccomp.__file__, str(theirs.fileno()), *command]
                self.disk.follow(ours)
            else:
                ours.close()
            with self._network.inside(self.number):
                self._process = subprocess.Popen(
                    command,
                    env=environment_of(self.number, self._network.size, self.data)
                    | {"STORE_JOINS": str(self.joins)},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=[theirs.fileno()] * self._is_followed,
                    start_new_session=True,
                )

    def signal(self, number: signal.Signals) -> set[int]:
        """Signals all its processes, parents first, and returns them."""
        processes = self._network.processes_of(self.number)
        for process in sorted(processes):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)
        return processes

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        self.signal(signal.SIGSTOP)
        self._mark("pause")
        try:
            yield
        finally:
            self.signal(signal.SIGCONT)
            self._mark("resume")

    async def kill(self, *, cuts_power: bool = False) -> None:
        """Kills the node, and waits until none of its threads can write any more."""
        self.check_foreground()
        if (status := self.exit_status) is not None and not self.disk.has_tripped:
            self._mark("note", f"had exited unexpectedly with status {status}")
            self._env.notes.append(f"{self.name} exited unexpectedly with status {status}")
        if self._process is not None:
            self._mark("power cut" if cuts_power else "killed")
        killed: set[int] = set()
        while processes := self.signal(signal.SIGKILL):
            killed |= processes
            await asyncio.sleep(0.01)
        if self._process is not None:
            self._process.wait()
            self._process = None
        _reap(killed)
        if cuts_power:
            self.disk.cut_power()

    async def erase(self) -> None:
        """Kills a node that is no member any more, and empties its directory. It may have ended by itself."""
        if not self.runs:
            self._process = None
        self.disk.trip(0)
        await self.kill(cuts_power=self.disk.has_tripped)
        shutil.rmtree(self.data)
        self.data.mkdir(mode=0o700)
        self.joins += 1

    def _mark(self, event: str, text: str = "") -> None:
        self._env.trace.append(Marked(self._env.trace.now(), self.name, event, text))


def _reap(processes: set[int]) -> None:
    """Process 1 inherits the children of a killed process. As zombies, they would keep a pid file valid."""
    for process in sorted(processes):
        with contextlib.suppress(ChildProcessError):
            os.waitpid(process, 0)

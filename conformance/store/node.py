"""Manages an `ADAPTER node` process, along with its children, network and disk."""

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final

import psutil

from conformance.harness.env import CaseEnv
from conformance.store import seccomp
from conformance.store.adapter import AdapterError, environment_of
from conformance.store.disk import Disk
from conformance.store.network import Network
from conformance.trace.record import Marked

LOG_BYTES_MAX: Final = 8 << 20
_STOP_SECONDS: Final = 0.5
"""How long a process may take to stop. One that is waiting for a slow sync stops only after it."""


async def limit_logs(logs: Sequence[Path]) -> None:
    """Keep trimming oversized log files to their last part, until the task is cancelled.

    Output written during a trim is lost, so a file is trimmed only while it is idle, unless it has reached four
    times
    `LOG_BYTES_MAX`.
    """
    sizes: dict[Path, int] = {}
    while True:
        for log in logs:
            with contextlib.suppress(FileNotFoundError), log.open("r+b") as file:
                before = sizes.get(log)
                size = file.seek(0, os.SEEK_END)
                sizes[log] = size
                if size > (LOG_BYTES_MAX if size == before else 4 * LOG_BYTES_MAX):
                    end = os.pread(file.fileno(), LOG_BYTES_MAX // 2, size - LOG_BYTES_MAX // 2)
                    file.truncate(0)
                    os.pwrite(file.fileno(), b"[the suite has removed earlier output]\n" + end, 0)
        await asyncio.sleep(0.1)


class StoreNode:
    """One node of the store under test. Its starts, pauses and kills are recorded in the trace.

    If `tracks_syncs` is true, the node runs under a seccomp filter that reports its syncs to its `Disk`, so
    that power cuts can be simulated.
    """

    def __init__(self, env: CaseEnv, network: Network, number: int, *, tracks_syncs: bool) -> None:
        self.number = number
        self.name = f"n{number}"
        self.disk = Disk(env.folder / "nodes" / self.name / "disk")
        self.data = self.disk.folder / "data"
        """The node's data directory. It is a subdirectory of the disk, because some stores refuse a mount
        point.
        """
        self.data.mkdir(mode=0o700)
        self.log = self.disk.folder.with_name("stderr.txt")
        self.joins = 0
        """How many times the data directory has been erased so that the node can rejoin as a new member."""
        self._env = env
        self._network = network
        self._tracks_syncs = tracks_syncs
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def exit_status(self) -> int | None:
        """The exit status if the node has exited by itself, and None otherwise."""
        return None if self._process is None else self._process.poll()

    @property
    def runs(self) -> bool:
        return self._process is not None and self.exit_status is None

    def check_foreground(self) -> None:
        """Raise `AdapterError` if the adapter has exited and left its node running in the background."""
        if self.exit_status == 0 and self._network.processes_of(self.number):
            got = f"status 0 while processes of {self.name} still run; keep the node in the foreground"
            raise AdapterError("ADAPTER-1", "an adapter that does not exit before its node", got)

    def start(self) -> None:
        command = [*self._env.settings.command, "node"]
        self._mark("start", shlex.join(command))
        ours, theirs = socket.socketpair()
        with theirs, self.log.open("ab") as log:
            if self._tracks_syncs:
                command = [sys.executable, "-IS", seccomp.__file__, str(theirs.fileno()), *command]
                self.disk.track_syncs(ours)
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
                    pass_fds=[theirs.fileno()] * self._tracks_syncs,
                    start_new_session=True,
                )

    def signal(self, number: signal.Signals) -> set[int]:
        """Send a signal to all of the node's processes, parents first, and return their ids."""
        processes = self._network.processes_of(self.number)
        for process in sorted(processes):
            _send(process, number)
        return processes

    @contextlib.contextmanager
    def paused(self) -> Generator[None]:
        """Suspend all of the node's processes during the block.

        A wrapper with job control exits if it sees its child stop. Parents are therefore stopped before their
        children, and resumed after them.
        """
        processes = sorted(self._network.processes_of(self.number))
        for process in processes:
            _send(process, signal.SIGSTOP)
            if process != processes[-1]:
                _wait_until_stopped(process)
        self._mark("pause")
        try:
            yield
        finally:
            for process in sorted(self._network.processes_of(self.number), reverse=True):
                _send(process, signal.SIGCONT)
            self._mark("resume")

    async def kill(self, *, cuts_power: bool = False) -> None:
        """Kill the node and wait for all its threads. With `cuts_power`, discard its unsynced writes."""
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
        """Kill a node that was removed from the cluster, if it still runs, and empty its data directory."""
        if not self.runs:
            self._process = None
        self.disk.trip(0)
        await self.kill(cuts_power=self.disk.has_tripped)
        shutil.rmtree(self.data)
        self.data.mkdir(mode=0o700)
        self.joins += 1

    def _mark(self, event: str, text: str = "") -> None:
        self._env.trace.append(Marked(self._env.trace.now(), self.name, event, text))


def _send(process: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(process, number)


def _wait_until_stopped(process: int) -> None:
    """Block until SIGSTOP has taken effect on a process or it has exited, for at most `_STOP_SECONDS`."""
    deadline = time.monotonic() + _STOP_SECONDS
    with contextlib.suppress(psutil.Error):
        while time.monotonic() < deadline:
            if psutil.Process(process).status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE):
                return
            time.sleep(0.001)


def _reap(processes: set[int]) -> None:
    """Wait for killed processes that this process, as PID 1, has inherited. A zombie keeps a pid file valid."""
    for process in sorted(processes):
        with contextlib.suppress(ChildProcessError):
            os.waitpid(process, 0)

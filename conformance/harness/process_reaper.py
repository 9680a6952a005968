"""Kills every process that a run started, even if the suite itself is killed.

Normally the suite kills each node's process group. Processes that left their group or outlived the suite
are found by their environment variable `CONFORMANCE_RUN`.

`python process_reaper.py MARK` runs alongside the suite. It waits for EOF on a pipe
that the suite holds open, then kills whatever is left.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Final, NamedTuple, Self

import psutil

MARK: Final = "CONFORMANCE_RUN"
"""The environment variable that all processes of a run inherit."""
_KILL_ROUNDS_MAX: Final = 50


class LeftoverProcess(NamedTuple):
    """A running process that was started by a run of the suite."""

    pid: int
    command: str


def marked(*marks: str, but: int | None = None) -> Iterator[LeftoverProcess]:
    """Yield the processes whose `CONFORMANCE_RUN` variable is one of `marks`, or is nested under one.

    The calling process and the process with the id `but` are excluded.
    """
    prefixes = tuple(f"{mark}/" for mark in marks)
    for process in psutil.process_iter():
        if process.pid in (os.getpid(), but):
            continue
        with contextlib.suppress(psutil.Error, OSError):  # It has exited, or we may not inspect it.
            mark = process.environ().get(MARK)
            if mark is not None and f"{mark}/".startswith(prefixes):
                yield LeftoverProcess(process.pid, command_line(process))


def command_line(process: psutil.Process) -> str:
    """Return a process's command line as one string, replacing any bytes that are not UTF-8."""
    words = " ".join(process.cmdline())
    return os.fsencode(words).decode(errors="replace").strip()


def end(*marks: str, but: int | None = None) -> list[LeftoverProcess]:
    """Kill and return the processes whose `CONFORMANCE_RUN` matches `marks`, including any forked meanwhile."""
    found: dict[int, LeftoverProcess] = {}
    for _ in range(_KILL_ROUNDS_MAX):
        strays = list(marked(*marks, but=but))
        if not strays:
            break
        for stray in strays:
            found.setdefault(stray.pid, stray)
            with contextlib.suppress(OSError):
                os.kill(stray.pid, signal.SIGKILL)
        time.sleep(0.02)  # a killed process takes a moment to disappear
    return [*found.values()]


class ProcessReaper:
    """A helper process that kills a run's remaining processes if the suite dies."""

    def __init__(self, process: subprocess.Popen[bytes], mark: str, outer: str | None) -> None:
        self.mark = mark
        self._outer = outer
        self._process = process

    @classmethod
    def start(cls) -> Self:
        """Start the reaper, and tag all later child processes with an environment variable."""
        mark = os.urandom(8).hex()
        # With -P, no module beside this file can shadow the standard library. -I could hide psutil.
        command = [sys.executable, "-P", __file__, mark]
        unmarked = {name: value for name, value in os.environ.items() if name != MARK}
        process = subprocess.Popen(command, stdin=subprocess.PIPE, env=unmarked, start_new_session=True)
        outer = os.environ.get(MARK)
        os.environ[MARK] = mark
        return cls(process, mark, outer)

    def dismiss(self) -> list[LeftoverProcess]:
        """Kill and return the run's remaining processes, then stop the reaper."""
        if self._outer is None:
            os.environ.pop(MARK, None)
        else:
            os.environ[MARK] = self._outer
        strays = end(self.mark)
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()
        return strays


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    while os.read(0, 1024):
        pass
    end(sys.argv[1])

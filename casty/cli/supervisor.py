"""A wrapper process that stops a command's whole process tree, even if the wrapper's parent is killed.

It runs as a script, in a session of its own, and imports only the standard library, so it starts fast.

- The command arrives as JSON in an environment variable, so that `pkill -f` does not match the supervisor.
- Each byte on standard input is a signal number to send to all descendants. EOF means SIGTERM.
- Two lines are written to standard error: the command's process id, and later its exit status.
- The supervisor exits once no descendants remain. On Linux it adopts orphans, so it finds them all. On
  other systems it tracks only the command's process group.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import time
from typing import Final

COMMAND: Final = "SUPERVISED_COMMAND"
STOP_SECONDS: Final = 15.0
"""Grace period between SIGTERM and SIGKILL. It exceeds a node's default shutdown timeout."""
_POLL_SECONDS: Final = 0.05
_PR_SET_CHILD_SUBREAPER: Final = 36


def _adopt_orphans() -> bool:
    """Become the parent of orphaned descendants. Return False if the platform does not support this."""
    is_linux = os.path.exists("/proc/self/stat") and os.uname().sysname == "Linux"
    return is_linux and ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) == 0


def _descendants(*, only_children: bool) -> list[int]:
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            parent = int(file.read().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(name))
    found = children.pop(os.getpid(), [])
    if not only_children:
        for pid in found:
            found.extend(children.pop(pid, []))
    return found


def _send(pid: int, number: int) -> bool:
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):  # macOS raises the second one for a group of zombies
        return False
    return True


def _report(line: object) -> None:
    with contextlib.suppress(OSError):  # the parent has gone
        os.write(2, f"{line}\n".encode(errors="replace"))


class _Supervisor:
    def __init__(self, command: list[str]) -> None:
        self._signals, wakeup = os.pipe()
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup)
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, lambda _number, _frame: None)
        for number in (signal.SIGTTIN, signal.SIGTTOU):
            signal.signal(number, signal.SIG_DFL)
        self._adopts = _adopt_orphans()
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=1, start_new_session=True)
        self._inputs = [0, self._signals]
        self._deadline: float | None = None
        self._terminated: set[int] = set()
        self._aborted_by = 0

    def run(self) -> None:
        os.close(1)  # the output ends with the last descendant that has it
        _report(self._process.pid)
        while self._reap():
            is_woken = self._adopts and self._deadline is None
            for source in select.select(self._inputs, [], [], None if is_woken else _POLL_SECONDS)[0]:
                self._read(source)
            if self._deadline is not None:
                self._end(self._deadline)

    def _reap(self) -> bool:
        """Reap exited children and return whether any descendants remain."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._process.pid:
                    self._process.returncode = os.waitstatus_to_exitcode(ended[1])
                    _report(self._process.returncode or -self._aborted_by)
        except ChildProcessError:
            return not self._adopts and _send(-self._process.pid, 0)
        return True

    def _read(self, source: int) -> None:
        data = os.read(source, 1)
        number = data[0] if data else signal.SIGTERM
        if not data:
            self._inputs.remove(source)
        if number == signal.SIGKILL:
            self._deadline = time.monotonic()
        elif number != signal.SIGCHLD and self._deadline is None:
            self._deadline = time.monotonic() + STOP_SECONDS
            self._aborted_by = number if source == self._signals else 0

    def _end(self, deadline: float) -> None:
        is_late = time.monotonic() >= deadline
        # A process that starts after SIGTERM may do the cleanup of its parent. Only an orphan gets SIGTERM.
        only_children = bool(self._terminated) and not is_late
        if self._adopts:
            targets = _descendants(only_children=only_children)
        else:
            targets = [-self._process.pid]
        if is_late:
            killed = [pid for pid in targets if _send(pid, signal.SIGKILL)]
            if not killed or time.monotonic() > deadline + STOP_SECONDS:
                self._reap()
                sys.exit()  # the others belong to another user, or hang in the kernel
            return
        for pid in targets:
            if pid not in self._terminated:
                self._terminated.add(pid)
                _send(pid, signal.SIGTERM)
                _send(pid, signal.SIGCONT)


if __name__ == "__main__":
    try:
        supervisor = _Supervisor(json.loads(os.environ.pop(COMMAND)))
    except OSError as error:
        _report(error)
    else:
        supervisor.run()

"""A wrapper process that stops a command's whole process tree, even if the wrapper's parent is killed.

It runs as a script, in a session of its own, and imports only the standard library, so it starts fast.

- The command arrives as JSON in an environment variable, so that `pkill -f` does not match the supervisor.
- Each byte on standard input is a signal number to send to all descendants. EOF means SIGTERM.
- Two lines are written to standard error: the command's process id, and later its exit status.
- The supervisor exits once no descendants remain. On Linux it adopts orphans, so it finds them all. On
  other systems it tracks only the command's process group.

Windows has no signals, so there the supervisor joins a job object, which holds all its descendants and kills
them if it exits for any reason. SIGTERM becomes Ctrl-Break and the end of the command's standard input.
"""

import contextlib
import ctypes  # noqa: TID251
import json
import os
import signal
import subprocess
import sys
import time
from typing import Final

COMMAND: Final = "SUPERVISED_COMMAND"
STOP_SECONDS: Final = 15.0
"""Default grace period between SIGTERM and SIGKILL. It exceeds a node's default shutdown timeout."""
GRACE_PERIOD: Final = "SUPERVISED_GRACE_PERIOD"
"""The environment variable that sets another grace period, in seconds."""
SIGKILL: Final = 9
"""The number of SIGKILL, which the module `signal` lacks on Windows."""
_POLL_SECONDS: Final = 0.05


def _report(line: object) -> None:
    with contextlib.suppress(OSError):  # the parent has gone
        os.write(2, f"{line}\n".encode(errors="replace"))


if sys.platform != "win32":
    import select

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
        except ProcessLookupError, PermissionError:  # macOS raises the second one for a group of zombies
            return False
        return True

    class _Supervisor:  # pyright: ignore[reportRedeclaration] (it checks both platforms at once)
        def __init__(self, command: list[str], grace_period: float) -> None:
            self._grace_period = grace_period
            self._signals, wakeup = os.pipe()
            os.set_blocking(wakeup, False)
            signal.set_wakeup_fd(wakeup)  # noqa: TID251
            for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                signal.signal(number, lambda _number, _frame: None)  # noqa: TID251
            for number in (signal.SIGTTIN, signal.SIGTTOU):
                signal.signal(number, signal.SIG_DFL)  # noqa: TID251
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
                self._deadline = time.monotonic() + self._grace_period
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

else:  # pragma: no cover (measured on Linux; `.ci/wine` runs this branch)
    import queue
    import threading
    from ctypes.wintypes import DWORD, HANDLE  # noqa: TID251

    _BASIC_PROCESS_ID_LIST: Final = 3
    _EXTENDED_LIMIT_INFORMATION: Final = 9
    _LIMIT_KILL_ON_JOB_CLOSE: Final = 0x2000
    _ERROR_MORE_DATA: Final = 234
    _STATUS_CONTROL_C_EXIT: Final = 0xC000013A
    """The exit status of a process that does not handle Ctrl-Break."""

    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel.CreateJobObjectW.restype = HANDLE
    _kernel.GetCurrentProcess.restype = HANDLE

    class _Limits(ctypes.Structure):
        """The 64-bit JOBOBJECT_EXTENDED_LIMIT_INFORMATION, of which only the flags are used."""

        _fields_ = (("time_limits", ctypes.c_int64 * 2), ("flags", DWORD), ("others", ctypes.c_byte * 124))

    class _ProcessIds(ctypes.Structure):
        """JOBOBJECT_BASIC_PROCESS_ID_LIST."""

        _fields_ = (("assigned", DWORD), ("listed", DWORD), ("ids", ctypes.c_size_t * 256))

    def _join_new_job() -> HANDLE:
        """Put this process into a job object that lasts as long as it does. Descendants inherit the job."""
        job = HANDLE(_kernel.CreateJobObjectW(None, None))
        limits = _Limits(flags=_LIMIT_KILL_ON_JOB_CLOSE)
        size = ctypes.sizeof(limits)
        if not _kernel.SetInformationJobObject(job, _EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), size):
            raise ctypes.WinError(ctypes.get_last_error())
        if not _kernel.AssignProcessToJobObject(job, HANDLE(_kernel.GetCurrentProcess())):
            raise ctypes.WinError(ctypes.get_last_error())
        return job

    def _others_in(job: HANDLE) -> list[int]:
        """Return the ids of the job's other processes, or of some of them if there are very many."""
        found = _ProcessIds()
        size = ctypes.sizeof(found)
        is_complete = _kernel.QueryInformationJobObject(
            job, _BASIC_PROCESS_ID_LIST, ctypes.byref(found), size, None
        )
        if not is_complete and ctypes.get_last_error() != _ERROR_MORE_DATA:
            raise ctypes.WinError(ctypes.get_last_error())
        return [pid for pid in found.ids[: found.listed] if pid != os.getpid()]

    class _Supervisor:
        def __init__(self, command: list[str], grace_period: float) -> None:
            self._grace_period = grace_period
            self._job = _join_new_job()
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=1,
                stderr=1,
                creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,  # the target of Ctrl-Break
            )
            self._requests = queue.SimpleQueue[int]()
            self._deadline: float | None = None
            self._is_killing = False

        def run(self) -> None:
            os.close(1)  # the output ends with the last descendant that has it
            _report(self._process.pid)
            threading.Thread(target=self._read_requests, daemon=True).start()  # noqa: TID251
            while self._is_running():
                with contextlib.suppress(queue.Empty):
                    self._handle(self._requests.get(timeout=_POLL_SECONDS))
                if self._deadline is not None and time.monotonic() >= self._deadline:
                    self._kill()
                    if time.monotonic() > self._deadline + STOP_SECONDS:
                        return  # the others belong to another user, or hang in the kernel

        def _read_requests(self) -> None:
            with contextlib.suppress(OSError):
                while data := os.read(0, 1):
                    self._requests.put(data[0])
            self._requests.put(signal.SIGTERM)

        def _is_running(self) -> bool:
            """Return whether any descendants remain, and report the command's exit status once it is known."""
            if self._process.returncode is None:
                status = self._process.poll()
                if status is None:
                    return True
                if self._is_killing:
                    status = -SIGKILL
                elif status == _STATUS_CONTROL_C_EXIT:
                    status = -signal.SIGTERM
                _report(status)
            return bool(_others_in(self._job))

        def _handle(self, number: int) -> None:
            if number == SIGKILL:
                self._deadline = time.monotonic()
            elif self._deadline is None:
                self._deadline = time.monotonic() + self._grace_period
                _kernel.GenerateConsoleCtrlEvent(signal.CTRL_BREAK_EVENT, self._process.pid)
                assert self._process.stdin is not None
                self._process.stdin.close()

        def _kill(self) -> None:
            self._is_killing = True
            for pid in _others_in(self._job):
                with contextlib.suppress(OSError):  # it has just exited
                    os.kill(pid, SIGKILL)  # TerminateProcess


if __name__ == "__main__":
    try:
        supervisor = _Supervisor(
            json.loads(os.environ.pop(COMMAND)), float(os.environ.pop(GRACE_PERIOD, STOP_SECONDS))
        )
    except OSError as error:
        _report(error)
    else:
        supervisor.run()

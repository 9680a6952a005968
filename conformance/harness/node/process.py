"""Starts a node's process, waits for its READY line, and stops its process group."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import BinaryIO, Final, Self

import psutil

from conformance.harness.node.contract import Description, read_ready
from conformance.harness.node.fork_server import ForkedProcess, ForkServer
from conformance.harness.node.pipes import Pipes, describe_missing_line
from conformance.harness.node.ptrace import allow_tracing_hook
from conformance.harness.node.stderr import ERROR_LINES, SEARCHED_BYTES, excerpt, last_output_clause
from conformance.outcome import ExpectationFailed, HarnessError

type Process = asyncio.subprocess.Process | ForkedProcess

_UNKNOWN_STATUS: Final = 255
_EXITED: Final = (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
STDOUT_MAX: Final = 65536
"""The maximum number of bytes of a node's standard output that the suite keeps."""
STRAY_SECONDS: Final = 1.0
"""How long a child may outlive its node on a typical machine before it counts as left behind."""


class NodeProcess:
    """A node's running process, which leads its own process group and logs its standard error to a file."""

    def __init__(self, process: Process, pipes: Pipes, errors: Path, description: Description) -> None:
        self.description = description
        self.errors = errors
        """The path of the file that receives the process's standard error."""
        self.printed = b""
        """Anything printed to standard output after the READY line, which LAUNCH-2 forbids."""
        self._process = process
        self._pipes = pipes
        self._watch = asyncio.create_task(self._collect_output())

    @classmethod
    async def start(
        cls,
        command: Sequence[str],
        environment: Mapping[str, str],
        folder: Path,
        *,
        ready_seconds: float,
        fork_server: ForkServer | None = None,
        on_stray_line: Callable[[str], None] | None = None,
    ) -> Self:
        """Start a node's command, through the fork server if possible, and wait for its READY line.

        If `on_stray_line` is given, it receives any lines before the READY line, which are otherwise an error.

        Raises:
            ExpectationFailed: The process did not print a valid READY line within `ready_seconds`.
            HarnessError: The command could not be executed.
        """
        errors = folder / "stderr.txt"
        pipes = await Pipes.open(STDOUT_MAX)
        with _open_log(errors) as stderr:
            streams = (pipes.stdin, pipes.stdout, stderr.fileno())
            try:
                if fork_server is not None and fork_server.can_start(command):
                    process: Process = fork_server.start(command, environment, streams)
                else:
                    process = await _execute(command, environment, streams)
            except BaseException:
                pipes.close()
                raise
        pipes.started()
        try:
            description = await _await_ready(process, pipes.output, errors, ready_seconds, on_stray_line)
        except BaseException:
            pipes.close()  # first, because a cancellation may interrupt the wait
            await _kill_group(process)
            raise
        return cls(process, pipes, errors, description)

    @property
    def pid(self) -> int:
        """The process id, which is also the id of its process group."""
        return self._process.pid

    @property
    def status(self) -> int | None:
        """The exit status, which is negative if a signal killed the process, or None while it is running."""
        return self._process.returncode

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the whole process group, which may include a tracer."""
        # macOS raises PermissionError if the group has only zombies.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, number)

    def close_input(self) -> None:
        """Close the process's standard input, which tells a node to exit (LAUNCH-4)."""
        self._pipes.close_input()

    async def exited(self, seconds: float) -> int:
        """Wait for the process to exit and return its status, or fail the case after `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                return await _real_exit_status(self.pid, await self._process.wait())
        except TimeoutError:
            raise ExpectationFailed(
                f"the process to exit within {seconds:.1f} s", "it is still running"
            ) from None

    async def end(self, grace_seconds: float = STRAY_SECONDS) -> list[str]:
        """Kill the process group, and return descriptions of any leaked children or unexpected output.

        Args:
            grace_seconds: How long the node's children may take to exit, after the node or after SIGKILL.
        """
        left = False
        try:
            # A process that was killed had no chance to stop its children.
            if self.status not in (None, -signal.SIGKILL):
                left = not await _wait_for_group(self.pid, grace_seconds)
        finally:
            await _kill_group(self._process)
        # A dying child may still hold a lock or a port that a restarted node needs.
        await _wait_for_group(self.pid, grace_seconds)
        await asyncio.wait([self._watch], timeout=1.0)  # the last output may still be in the pipe
        self._watch.cancel()
        await asyncio.gather(self._watch, return_exceptions=True)
        self._pipes.close()
        remarks: list[str] = []
        if left:
            remarks.append("it left other processes of its group behind")
        if self.printed:
            remarks.append(f"it printed more than READY to standard output: {self.printed[:80]!r}")
        return remarks

    async def _collect_output(self) -> None:
        while data := await self._pipes.output.read(STDOUT_MAX):
            self.printed = (self.printed + data)[:STDOUT_MAX]


async def _execute(command: Sequence[str], environment: Mapping[str, str], streams: Sequence[int]) -> Process:
    stdin, stdout, stderr = streams
    try:
        return await asyncio.create_subprocess_exec(
            *command,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            env=environment,
            start_new_session=True,
            preexec_fn=allow_tracing_hook(),
        )
    except OSError as error:
        raise HarnessError(f"cannot start {command[0]!r}: {error.strerror}") from None


def _open_log(errors: Path) -> BinaryIO:
    errors.parent.mkdir(parents=True, exist_ok=True)
    return errors.open("ab")


def stderr_excerpt(errors: Path, lines: int = 8) -> list[str]:
    """Return the last lines of the log file `errors`, extended to include the latest error message.

    Only the last `SEARCHED_BYTES` bytes are searched. The result is empty if the file cannot be read.
    """
    with contextlib.suppress(OSError), errors.open("rb") as file:
        file.seek(max(0, errors.stat().st_size - SEARCHED_BYTES))
        return excerpt(file.read().decode(errors="replace"), lines)
    return []


async def _await_ready(
    process: Process,
    output: asyncio.StreamReader,
    errors: Path,
    seconds: float,
    on_stray_line: Callable[[str], None] | None,
) -> Description:
    try:
        async with asyncio.timeout(seconds):
            line = await output.readline()
            while on_stray_line is not None and line and not line.lstrip().startswith(b"READY"):
                on_stray_line(line.decode(errors="replace"))
                line = await output.readline()
            if not line:
                status = await process.wait()
                raise ExpectationFailed("a READY line (LAUNCH-2)", f"exit status {status}{log_suffix(errors)}")
    except TimeoutError:
        if process.returncode is None:
            got = await describe_missing_line(output)
        else:
            got = f"exit status {process.returncode}"  # A child has kept the pipe open.
        raise ExpectationFailed(
            f"a READY line within {seconds:.1f} s (LAUNCH-2)", f"{got}{log_suffix(errors)}"
        ) from None
    except ValueError:
        raise ExpectationFailed(
            "a READY line (LAUNCH-2)", f"more than {STDOUT_MAX} bytes without a newline"
        ) from None
    return read_ready(line.decode(errors="replace"))


async def _real_exit_status(pid: int, status: int) -> int:
    """Return a process's real exit status, which asyncio reports as 255 while a tracer still holds it."""
    while status == _UNKNOWN_STATUS:
        try:
            ended, raw = os.waitpid(pid, os.WNOHANG)  # noqa: ASYNC222 -- it does not wait
        except ChildProcessError:
            if not psutil.pid_exists(pid):
                break
        else:
            if ended:
                return os.waitstatus_to_exitcode(raw)
        await asyncio.sleep(0.01)
    return status


def log_suffix(errors: Path) -> str:
    """Return a clause for a failure message that quotes the log file `errors`, or "" if the log is empty."""
    return last_output_clause(stderr_excerpt(errors, ERROR_LINES))


async def _kill_group(process: Process) -> None:
    """Kill a process group, and wait for its leader to exit."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()


async def _wait_for_group(leader: int, seconds: float) -> bool:
    """Wait up to `seconds` for all members of a process group to exit, and return whether they did."""
    deadline = time.monotonic() + seconds
    while _is_group_alive(leader):
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.01)
    return True


def _is_group_alive(leader: int) -> bool:
    """Return whether the process group of `leader` has any member that is not a zombie."""
    try:
        os.killpg(leader, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # The members belong to another user or, on macOS, are all zombies.
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error, OSError):  # It has exited just now.
            if os.getpgid(pid) == leader and psutil.Process(pid).status() not in _EXITED:
                return True
    return False


def memory(pid: int) -> int:
    """Return a process's current resident memory in bytes."""
    try:
        resident = psutil.Process(pid).memory_info().rss
    except psutil.Error as error:
        raise HarnessError(f"cannot measure the memory of process {pid}: {error}") from None
    if resident == 0:  # A zombie would otherwise stay within every limit.
        raise HarnessError(f"cannot measure the memory of process {pid}: it has exited")
    return resident


def peak(pid: int) -> int:
    """Return a process's peak resident memory in bytes."""
    try:
        # psutil does not report the peak on Linux.
        lines = Path(f"/proc/{pid}/status").read_text(encoding="utf-8").splitlines()
    except OSError as error:
        raise HarnessError(f"cannot read /proc/{pid}/status: {error.strerror}") from None
    for line in lines:
        name, _, rest = line.partition(":")
        if name == "VmHWM":
            return int(rest.split()[0]) << 10
    raise HarnessError(f"/proc/{pid}/status has no field VmHWM")


def descriptors(pid: int) -> int:
    """Return the number of file descriptors that a process has open."""
    try:
        return psutil.Process(pid).num_fds()
    except psutil.Error as error:
        raise HarnessError(f"cannot count the descriptors of process {pid}: {error}") from None

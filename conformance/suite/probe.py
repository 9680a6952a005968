"""Checks the command under test before the first case: whether it starts, and what it declares."""

import contextlib
import os
import selectors
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final, NamedTuple

from conformance.harness import process_reaper as reaper
from conformance.harness.env import READY_SECONDS
from conformance.harness.node.contract import Description, Launch, not_a_ready_line, read_description
from conformance.harness.node.fork_server import ForkServer, PythonCommand
from conformance.harness.node.process import NodeProcess
from conformance.harness.node.stderr import ERROR_LINES, SEARCHED_BYTES, excerpt, last_output_clause
from conformance.outcome import ExpectationFailed, HarnessError
from conformance.suite import launchers
from conformance.suite.executables import why_not_runnable

INVENTED_CAPABILITY: Final = "no-such-capability"
UNSUPPORTED_STATUS: Final = 127
REFERENCE_PRELOAD: Final = ("casty.cli.node.preload",)
_SECONDS: Final = 10.0
_OUTPUT_MAX: Final = 65536
_POLL_SECONDS: Final = 0.02


class CommandError(ValueError):
    """The command line cannot be used, for example because it names a program that does not exist."""


def check_program(word: str) -> None:
    """Raise `CommandError`, with advice, unless `word` names an executable program."""
    if (found := shutil.which(word)) is not None:
        if problem := why_not_runnable(found):
            raise CommandError(problem)
        return
    path = Path(word)
    if path.is_dir():
        raise CommandError(f"{word!r} is a directory, not a program")
    if path.exists() and "/" in word:
        raise CommandError(f"{word!r} is not executable: chmod +x it, or put its interpreter first")
    if path.exists():
        advice = (
            f"write {shlex.quote(f'./{word}')}" if os.access(path, os.X_OK) else "put its interpreter first"
        )
        raise CommandError(f"{word!r} is not in PATH: to run the file in the working directory, {advice}")
    if " " in word:
        raise CommandError(
            f"there is no program {word!r}: pass the command as separate arguments, not as one quoted string"
        )
    raise CommandError(f"there is no program {word!r}")


def describe(command: Sequence[str], scale: float) -> Description:
    """Run the node's command with `--describe`, and return the name and capabilities that it declares.

    Args:
        command: The command line under test.
        scale: The factor for time limits.

    Raises:
        CommandError: The program does not exist or cannot be started.
        ExpectationFailed: The output is invalid, or the node accepts an invented capability (LAUNCH-5).
    """
    check_program(command[0])
    answer = _run([*command, "--describe"], (), scale)
    if answer.status != 0:
        raise ExpectationFailed(
            "--describe to exit with status 0 (LAUNCH-5)", f"{answer.ending}{answer.last_output}"
        )
    try:
        described = read_description(answer.out)
    except ExpectationFailed as failure:
        raise ExpectationFailed(f"--describe to print {failure.expected} (LAUNCH-5)", failure.got) from None
    answer = _run(command, (INVENTED_CAPABILITY,), scale)
    if answer.status != UNSUPPORTED_STATUS:
        expected = f"status 127 when asked for the capability {INVENTED_CAPABILITY!r} (LAUNCH-5)"
        raise ExpectationFailed(
            expected, f"{answer.ending}: what it declares cannot be relied on{answer.last_output}"
        )
    return described


async def start(command: Sequence[str], scale: float) -> ExpectationFailed | None:
    """Start one node, check that the command is not a launcher, and stop the node again.

    Returns:
        How the start violated LAUNCH-2, or None if it did not.

    Raises:
        CommandError: The program cannot be started, or another process holds the node's listening socket.
    """
    check_program(command[0])
    # A launcher such as npm prints a banner, so the check must look past lines that precede READY.
    failures: list[ExpectationFailed] = []

    def record_stray_line(line: str) -> None:
        if not failures:
            failures.append(not_a_ready_line(line))

    # A launcher may also move the node out of the process group, where only the reaper finds it.
    mark = f"{os.environ.get(reaper.MARK, '')}/probe-{os.urandom(8).hex()}"
    with tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True) as folder:
        launch = Launch(node_id="n1", data_dir=str(Path(folder) / "data"))
        config = Path(folder) / "config.json"
        launch.write(config)
        try:
            process = await NodeProcess.start(
                launch.command(command, config),
                launch.environment(config, {reaper.MARK: mark}),
                Path(folder),
                ready_seconds=READY_SECONDS * scale,
                on_stray_line=record_stray_line,
            )
            try:
                _refuse_launcher(command[0], process)
            finally:
                await process.end()
        except ExpectationFailed as failure:
            failures.append(failure)
        except HarnessError as error:
            raise CommandError(str(error)) from None
        finally:
            reaper.end(mark)
    return failures[0] if failures else None


def _refuse_launcher(program: str, process: NodeProcess) -> None:
    """Raise `CommandError`, with advice, if another process holds the socket that `process` has announced."""
    address = process.description.listen
    listener = launchers.find_other_listener(process.pid, int(address.rpartition(":")[2]))
    if listener is None:
        return
    holder = f"another process ({listener.command[:200]!r})" if listener.command else "another user's process"
    advice = launchers.advice_for([program, *listener.launchers]) or launchers.GENERAL_ADVICE
    raise CommandError(
        f"{program!r} is a launcher: {holder} listens on {address}. "
        f"The suite must signal, trace and measure the node itself, so {advice}"
    )


def preload(command: Sequence[str], option: str | None, scale: float) -> tuple[str, ...]:
    """Return the modules that a fork server should import, after checking that it can.

    Args:
        command: The command line under test.
        option: The value of `--preload`. None selects the modules of `casty node`, if that is the command.
            This default applies only on Linux, because some macOS system libraries break after a fork.
        scale: The factor for time limits.

    Raises:
        CommandError: The program does not exist, or the modules named by `option` cannot be imported.
    """
    if option is not None:
        modules = tuple(option.replace(",", " ").split())
    else:
        python = PythonCommand.of(command)
        is_reference = python is not None and Path(python.program[-1]).name == "casty"
        modules = REFERENCE_PRELOAD if is_reference and sys.platform == "linux" else ()
    if not modules:
        return ()
    check_program(command[0])
    try:
        ForkServer(command, modules, READY_SECONDS * scale).close()
    except HarnessError as error:
        if option is None:
            return ()  # another version of casty
        raise CommandError(f"--preload: {error}") from None
    return modules


def time_scale() -> float:
    """Measure how many times slower this machine starts Python than a typical one, from 1 to 8."""
    began = time.monotonic()
    for _ in range(3):
        subprocess.run([sys.executable, "-S", "-c", "pass"], check=False)
    return min(8.0, max(1.0, (time.monotonic() - began) / 3 / 0.05))


class _ProcessResult(NamedTuple):
    status: int | None
    """The exit status, or None if the process did not exit in time."""
    seconds: float
    out: str
    err: str

    @property
    def ending(self) -> str:
        if self.status is None:
            timeout = f"no exit within {self.seconds:.1f} s"
            if self.out:
                return f"{timeout}, after it printed {self.out[:200]!r}"
            return f"{timeout} (raise --scale if it starts slowly)"
        return f"status {self.status}" if self.status >= 0 else f"termination by signal {-self.status}"

    @property
    def last_output(self) -> str:
        return last_output_clause(excerpt(self.err.strip(), ERROR_LINES))


def _run(command: Sequence[str], caps: tuple[str, ...], scale: float) -> _ProcessResult:
    """Run a node's command with the required capabilities `caps`, and return its exit status and output.

    The process group is killed afterwards, or when the time limit expires.
    """
    with tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True) as folder:
        launch = Launch(node_id="n1", data_dir=folder, caps=caps)
        config = Path(folder) / "config.json"
        launch.write(config)
        try:
            process = subprocess.Popen(
                launch.command(command, config),
                env=launch.environment(config, {}),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                bufsize=0,
                start_new_session=True,
            )
        except OSError as error:
            raise CommandError(f"cannot start {command[0]!r}: {error.strerror}") from None
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            with process.stdin, process.stdout, process.stderr:
                return _collect_output(process, process.stdout, process.stderr, _SECONDS * scale)
        finally:
            # macOS raises PermissionError if the group has only zombies.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def _collect_output(
    process: subprocess.Popen[bytes], out: IO[bytes], err: IO[bytes], seconds: float
) -> _ProcessResult:
    """Collect the start of a process's stdout and the end of its stderr, until it exits or `seconds` pass.

    Child processes that inherited the pipes are not waited for.
    """
    output = {out: b"", err: b""}
    deadline = time.monotonic() + seconds
    with selectors.DefaultSelector() as selector:
        for pipe in output:
            os.set_blocking(pipe.fileno(), False)
            selector.register(pipe, selectors.EVENT_READ)
        while True:
            status = process.poll()
            ready = selector.select(0 if status is not None else _POLL_SECONDS) if selector.get_map() else []
            for key, _ in ready:
                pipe = out if key.fileobj is out else err
                data = os.read(pipe.fileno(), _OUTPUT_MAX)
                if not data:
                    selector.unregister(pipe)
                received = output[pipe] + data
                output[pipe] = received[:_OUTPUT_MAX] if pipe is out else received[-SEARCHED_BYTES:]
            is_late = time.monotonic() > deadline
            if is_late or (status is not None and not ready):
                texts = (text.decode(errors="replace") for text in output.values())
                return _ProcessResult(status, seconds, *texts)
            if not selector.get_map():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(_POLL_SECONDS)

"""Checks the command under test before the first case: whether it starts, and what it declares."""

from __future__ import annotations

import contextlib
import os
import selectors
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final, NamedTuple

from conformance.harness.env import READY_SECONDS
from conformance.harness.node.contract import Description, Launch, read_description
from conformance.harness.node.fork_server import ForkServer, PythonCommand
from conformance.harness.node.process import NodeProcess
from conformance.harness.node.stderr import excerpt, last_output_clause
from conformance.outcome import ExpectationFailed, HarnessError

INVENTED: Final = "no-such-capability"
UNSUPPORTED_STATUS: Final = 127
REFERENCE_PRELOAD: Final = ("casty.cli.node.preload",)
_SECONDS: Final = 10.0
_OUTPUT_MAX: Final = 65536
_LOOK_SECONDS: Final = 0.02


class CommandError(ValueError):
    """The command line cannot be used, for example because it names a program that does not exist."""


def check_program(word: str) -> None:
    """Raises `CommandError` if the first word of a command names no executable program."""
    if shutil.which(word) is not None:
        return
    path = Path(word)
    if path.is_dir():
        raise CommandError(f"{word!r} is a directory, not a program")
    if path.exists() and "/" in word:
        raise CommandError(f"{word!r} is not executable: chmod +x it, or put its interpreter first")
    if " " in word:
        raise CommandError(
            f"there is no program {word!r}: pass the command as separate arguments, not as one quoted string"
        )
    raise CommandError(f"there is no program {word!r}")


def describe(command: Sequence[str], scale: float) -> Description:
    """The output of the command with `--describe`.

    Raises `CommandError` if there is no such program. Raises `ExpectationFailed` if the output is invalid, or
    if the node accepts an invented capability, because its declaration is then unreliable.
    """
    check_program(command[0])
    answer = _run([*_filled(command), "--describe"], (), scale)
    if answer.status != 0:
        raise ExpectationFailed(
            "--describe to exit with status 0 (LAUNCH-5)", f"{answer.how}{answer.last_words}"
        )
    try:
        described = read_description(answer.out)
    except ExpectationFailed as failure:
        raise ExpectationFailed(f"--describe to print {failure.expected} (LAUNCH-5)", failure.got) from None
    answer = _run(_filled(command), (INVENTED,), scale)
    if answer.status != UNSUPPORTED_STATUS:
        expected = f"status 127 when asked for the capability {INVENTED!r} (LAUNCH-5)"
        raise ExpectationFailed(
            expected, f"{answer.how}: what it declares cannot be relied on{answer.last_words}"
        )
    return described


async def start(command: Sequence[str], scale: float) -> None:
    """Starts a node once and ends it. Raises `ExpectationFailed` if it prints no READY line; otherwise each
    case would wait for that.
    """
    with tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True) as folder:
        launch = Launch(node_id="n1", data_dir=str(Path(folder) / "data"))
        config = Path(folder) / "config.json"
        launch.write(config)
        process = await NodeProcess.start(
            launch.command(command, config),
            launch.environment(config, {}),
            Path(folder),
            ready_seconds=READY_SECONDS * scale,
        )
        await process.end()


def preload(command: Sequence[str], option: str | None, scale: float) -> tuple[str, ...]:
    """The modules that the option `--preload` names. Raises `CommandError` if no fork server can import them.

    Without the option, the suite knows the modules of `casty node`. It uses them on Linux only, because some
    system libraries of macOS do not work in a forked process.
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
    """How much slower this machine starts Python than an ordinary one: from 1 to 8."""
    began = time.monotonic()
    for _ in range(3):
        subprocess.run([sys.executable, "-S", "-c", "pass"], check=False)
    return min(8.0, max(1.0, (time.monotonic() - began) / 3 / 0.05))


class _Answer(NamedTuple):
    status: int | None
    """None if it did not end in time."""
    seconds: float
    out: str
    err: str

    @property
    def how(self) -> str:
        if self.status is None:
            return f"no exit within {self.seconds:.1f} s"
        return f"status {self.status}" if self.status >= 0 else f"termination by signal {-self.status}"

    @property
    def last_words(self) -> str:
        return last_output_clause(excerpt(self.err.strip(), 1))


def _filled(command: Sequence[str]) -> list[str]:
    return Launch(node_id="n1", data_dir=str(Path(tempfile.gettempdir()) / "conformance-none")).command(
        command, Path(os.devnull)
    )


def _run(command: Sequence[str], caps: tuple[str, ...], scale: float) -> _Answer:
    """Runs a command until it ends by itself and collects the beginning of its output. Then kills its process
    group."""
    with tempfile.TemporaryDirectory(prefix="conformance-", ignore_cleanup_errors=True) as folder:
        launch = Launch(node_id="n1", data_dir=folder, caps=caps)
        config = Path(folder) / "config.json"
        launch.write(config)
        try:
            process = subprocess.Popen(
                list(command),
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
                return _listen(process, process.stdout, process.stderr, _SECONDS * scale)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def _listen(process: subprocess.Popen[bytes], out: IO[bytes], err: IO[bytes], seconds: float) -> _Answer:
    """Reads both pipes until the process ends. Does not wait for other processes that inherited them."""
    said = {out: b"", err: b""}
    deadline = time.monotonic() + seconds
    with selectors.DefaultSelector() as selector:
        for pipe in said:
            os.set_blocking(pipe.fileno(), False)
            selector.register(pipe, selectors.EVENT_READ)
        while True:
            status = process.poll()
            ready = selector.select(0 if status is not None else _LOOK_SECONDS) if selector.get_map() else []
            for key, _ in ready:
                pipe = out if key.fileobj is out else err
                data = os.read(pipe.fileno(), _OUTPUT_MAX)
                if not data:
                    selector.unregister(pipe)
                said[pipe] = (said[pipe] + data)[:_OUTPUT_MAX]
            is_late = time.monotonic() > deadline
            if is_late or (status is not None and not ready):
                texts = (text.decode(errors="replace") for text in said.values())
                return _Answer(status, seconds, *texts)
            if not selector.get_map():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(_LOOK_SECONDS)

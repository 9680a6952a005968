"""The supervisor reports how its command ended, and leaves no descendant running."""

import asyncio
import errno
import json
import os
import signal
import subprocess
import sys

import pytest

from casty.cli import supervisor
from casty.cli.child import Child

pytestmark = pytest.mark.extended
posix_only = pytest.mark.platforms("linux", "darwin", reason="runs a shell script and sends it signals")

# The descendant outlives the command, prints a line when it is asked to stop, and stops only if told to.
DESCENDANT = """
import os, signal, sys, threading, time
def stop(*_):
    os.write(1, "stopping \\N{SNOWMAN}\\n".encode())
    if sys.argv[1] == "obeys":
        os._exit(0)
if sys.platform == "win32":  # Wine cannot send Ctrl-Break, so wait for the other request, the end of the input
    signal.signal(signal.SIGBREAK, signal.SIG_IGN)
    threading.Thread(target=lambda: stop(os.read(0, 1)), daemon=True).start()
else:
    signal.signal(signal.SIGTERM, stop)
print("running \\N{SNOWMAN}")
for _ in range(1200):
    time.sleep(0.1)
"""
PARENT = "import subprocess, sys; subprocess.Popen([sys.executable, '-c', *sys.argv[1:]]); sys.exit(3)"


def supervised(script: str) -> subprocess.Popen[bytes]:
    """Run a shell script under a supervisor, and wait until it prints "ready"."""
    process = subprocess.Popen(
        [sys.executable, "-I", supervisor.__file__],
        env=os.environ | {supervisor.COMMAND: json.dumps(["/bin/sh", "-c", script])},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    return process


def finish(process: subprocess.Popen[bytes], request: bytes = b"") -> int:
    """Close the supervisor's input, wait for every descendant to close its output, and return the status."""
    _, reports = process.communicate(request, timeout=60)
    assert process.returncode == 0
    _pid, status = reports.splitlines()
    return int(status)


@posix_only
def test_losing_the_parent_terminates_the_whole_tree() -> None:
    with supervised("sleep 120 & echo ready; read line") as process:
        assert finish(process) == -signal.SIGTERM


@posix_only
def test_a_tree_that_ignores_sigterm_can_be_killed() -> None:
    with supervised("trap '' TERM; sleep 120 & echo ready; read line") as process:
        assert finish(process, bytes([signal.SIGTERM, signal.SIGKILL])) == -signal.SIGKILL


@posix_only
def test_an_aborted_command_is_not_reported_as_successful() -> None:
    with supervised("trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done") as process:
        process.send_signal(signal.SIGHUP)
        process.wait(timeout=60)
        assert finish(process) == -signal.SIGHUP


@pytest.mark.real_time
@pytest.mark.processes
async def test_a_missing_program_is_reported() -> None:
    with pytest.raises(
        OSError, match=rf"/no/such/program failed to start: .*({os.strerror(errno.ENOENT)}|WinError 2)"
    ):
        await Child.start(["/no/such/program"], {}, print)


@pytest.mark.real_time
@pytest.mark.processes
async def test_an_unterminated_last_line_is_shown() -> None:
    lines: list[str] = []
    script = "import sys; print('first'); sys.stderr.write('last'); sys.exit(3)"
    child = await Child.start([sys.executable, "-c", script], {}, lines.append)
    assert await child.ended == 3
    await child.stop()
    assert await child.ready is None
    assert lines == ["first", "last"]


@pytest.mark.real_time
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.parametrize("behavior", ["obeys", "ignores"])
async def test_a_descendant_runs_until_the_tree_is_stopped(behavior: str) -> None:
    lines = asyncio.Queue[str]()
    child = await Child.start([sys.executable, "-c", PARENT, DESCENDANT, behavior], {}, lines.put_nowait)
    try:
        assert await child.ended == 3
        assert await lines.get() == "running \N{SNOWMAN}"
        child.send(signal.SIGTERM)
        assert await lines.get() == "stopping \N{SNOWMAN}"
    finally:
        async with asyncio.timeout(supervisor.STOP_SECONDS - 1):
            await child.stop(signal.SIGTERM if behavior == "obeys" else supervisor.SIGKILL)

"""The supervisor reports how its command ended, and leaves no descendant running."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest

from casty.cli import supervisor
from casty.cli.child import Child

pytestmark = pytest.mark.extended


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


def test_losing_the_parent_terminates_the_whole_tree() -> None:
    with supervised("sleep 120 & echo ready; read line") as process:
        assert finish(process) == -signal.SIGTERM


def test_a_tree_that_ignores_sigterm_can_be_killed() -> None:
    with supervised("trap '' TERM; sleep 120 & echo ready; read line") as process:
        assert finish(process, bytes([signal.SIGTERM, signal.SIGKILL])) == -signal.SIGKILL


def test_an_aborted_command_is_not_reported_as_successful() -> None:
    with supervised("trap 'exit 0' TERM; echo ready; while :; do sleep 0.1; done") as process:
        process.send_signal(signal.SIGHUP)
        process.wait(timeout=60)
        assert finish(process) == -signal.SIGHUP


@pytest.mark.real_time
async def test_a_missing_program_is_reported() -> None:
    with pytest.raises(OSError, match=r"/no/such/program failed to start: .*No such file"):
        await Child.start(["/no/such/program"], {}, print)


@pytest.mark.real_time
async def test_an_unterminated_last_line_is_shown() -> None:
    lines: list[str] = []
    child = await Child.start(["/bin/sh", "-c", "echo first; printf last >&2; exit 3"], {}, lines.append)
    assert await child.ended == 3
    await child.end()
    assert await child.ready is None
    assert lines == ["first", "last"]

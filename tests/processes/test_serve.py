"""`serve()` turns SIGTERM into a graceful shutdown, and nothing else in the library handles that signal."""

import signal
import subprocess
import sys

import pytest

from tests.processes.nodes import BOUND
from tests.support import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.platforms("linux", "darwin", reason="needs SIGTERM")]

KILLED = -signal.SIGTERM


def check(program: str, event_loop: str, output: str, status: int, *, under: tuple[str, ...] = ()) -> None:
    """Run a program of `serving.py`, and check the words that it prints and its exit status."""
    command = [*under, sys.executable, "-um", "tests.processes.serving", program, event_loop]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=BOUND)
    assert (done.stdout.split(), done.returncode) == (output.split(), status), done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("event_loop", ["asyncio", pytest.param("uvloop", marks=pytest.mark.needs("uvloop"))])
@pytest.mark.parametrize(
    ("program", "output", "status"),
    [
        ("inside_block", "saved closed", 0),
        ("during_startup", "saved", 0),
        ("background_task", "saved", 0),
        ("gathered", "saved" + 4 * " flushed", 0),
        ("task_group", "saved saved" + 4 * " flushed", 0),
        ("two_nodes", "saved saved", 0),
        ("second_signal", "", KILLED),
        ("block_alone", "", KILLED),
        ("own_handler", "saved returned", 0),
        ("after_shutdown", "saved default", 0),
        ("other_thread", "saved default", 0),
        ("reinstalled_handler", "saved", KILLED),
        ("forked_child", "SIGTERM saved saved", 0),
    ],
)
def test_sigterm(program: str, output: str, status: int, event_loop: str) -> None:
    """The first SIGTERM stops all serving nodes and exits. In every other case it has its usual effect."""
    check(program, event_loop, output, status)


@pytest.mark.slow
@pytest.mark.needs("namespaces")
def test_sigterm_stops_process_1() -> None:
    """A container's first process exits too, although the kernel would not apply the default action to it."""
    check("inside_block", "asyncio", "saved closed", 0, under=("unshare", "-rpf", "--kill-child"))

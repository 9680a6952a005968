"""SIGTERM and SIGINT stop a node at any point, even when sent repeatedly (spec LAUNCH-4)."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from itertools import cycle
from pathlib import Path

import pytest

from tests.processes.nodes import ALONE, BOUND, NodeProcess, node
from tests.support import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]

SIGNALS = (signal.SIGTERM, signal.SIGINT)

MOMENTS = {
    "when nothing is imported": ("import", "casty.cli.main"),
    "while it imports": ("import", "casty.cluster.system"),
    "in the middle of a module": ("import", "casty.serialization.value_codec"),
    "while it reads its settings": ("open", "config.json"),
    "while it makes a loop": ("import", "asyncio.unix_events"),
    "while it binds": ("socket.bind", "127.0.0.1"),
    "while it locks": ("fcntl.flock", ""),
    "while it reads its log": ("open", "0000000001.open"),
    "while it makes its log": ("os.rename", "0000000001.open"),
    "while it dials": ("socket.connect", ""),
}


@pytest.mark.slow
@pytest.mark.parametrize(("moment", "number"), [*zip(MOMENTS, cycle(SIGNALS), strict=False)], ids=str)
def test_a_signal_stops_a_node_that_starts(moment: str, number: signal.Signals, tmp_path: Path) -> None:
    """LAUNCH-4: A node exits cleanly whichever step of its startup the signal interrupts."""
    config = tmp_path / "config.json"
    settings = {"node_id": "n1", "n": 1, "data_dir": str(tmp_path / "n1"), "seeds": ["127.0.0.1:9"]}
    settings["event_loop"] = "asyncio"  # uvloop connects without an audit event
    config.write_text(json.dumps(settings))
    event, word = MOMENTS[moment]
    program = [sys.executable, "-m", "tests.processes.signalled", number.name, event, word]
    command = [*program, "node", "--config", str(config), "--log-level", "error"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=BOUND, check=False)
    assert (result.returncode, result.stderr) == (0, "SENT\n"), result
    assert result.stdout == "" or moment in ("while it makes its log", "while it dials")  # may print READY


FAST_STARTUP = """
import asyncio, signal
from casty.cli.arguments import parse
from casty.cli.node import process
from casty.cli.node.settings import settings_from
from casty.client.client import Client, parts_of

async def main():
    try:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0)
        print("READY")
    finally:
        signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(0)
        print("cleaned up")

workers = parts_of(Client(["127.0.0.1:1"])).workers
process.run(main(), settings_from(parse(["node"]), {}), workers, lambda: print("stopped"))
"""


@pytest.mark.extended
def test_a_signal_cancels_startup_at_its_next_await() -> None:
    """[LAUNCH-4] A fast startup cannot overtake the signal, and a second signal does not interrupt cleanup."""
    command = [sys.executable, "-c", FAST_STARTUP]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=BOUND, check=False)
    assert (result.stdout, result.stderr, result.returncode) == ("cleaned up\nstopped\n", "", 0)


def test_signals_are_handled_before_slow_imports() -> None:
    """[LAUNCH-4] A signal during an earlier import would kill the process."""
    program = (
        "import sys, casty.__main__; print(sys.modules.keys() & {'asyncio', 'contextlib', 're', 'typing'})"
    )
    result = subprocess.run(
        [sys.executable, "-S", "-c", program],  # -S skips the environment's own startup imports
        env={"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.stdout, result.stderr) == ("set()\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("number", SIGNALS, ids=str)
async def test_repeated_signals_do_not_disturb_a_shutdown(number: signal.Signals, tmp_path: Path) -> None:
    """LAUNCH-4: A node shuts down once and exits with status 0, although signals keep arriving
    until it exits.
    """
    async with node(tmp_path, *ALONE) as once:
        await once.ready()
        assert await signal_until_exit(once, number) == 0
        assert once.log.count("has shut down") == 1
        assert "Traceback" not in once.log
    async with node(tmp_path, *ALONE) as again:
        await again.ready()


async def signal_until_exit(target: NodeProcess, number: signal.Signals) -> int:
    """Send a signal repeatedly until the process exits, and return its exit status."""
    exit_task = asyncio.create_task(target.wait())
    while not exit_task.done():
        if target.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):  # it has just exited
                target.signal(number)
        await asyncio.wait([exit_task], timeout=0.002)
    return exit_task.result()


@pytest.mark.extended
async def test_the_end_of_standard_input_is_noticed_while_a_node_starts(tmp_path: Path) -> None:
    """LAUNCH-4: A node whose launcher has died exits without first finishing a slow startup."""
    data = ("--node-id", "n1", "--persistence-dir", str(tmp_path / "n1"))
    os.environ["CASTY_EXIT_ON_EOF"] = "1"
    try:
        async with node(
            tmp_path, "lock_directory", "0", *data, *ALONE, module="tests.processes.hanging_disk"
        ) as hanging:
            assert await hanging.read_line() == "HANGS\n"
            assert hanging.process.stdin is not None
            hanging.process.stdin.close()
            assert await hanging.wait() == 0, hanging.log
    finally:
        del os.environ["CASTY_EXIT_ON_EOF"]


FORKS = """
import os, signal, sys
from casty.cli.node import signals

signals.exit_on_signal()
with signals.handled_by(lambda: print("told", flush=True)):
    child = os.fork()
    if child == 0:
        os.kill(os.getpid(), getattr(signal, sys.argv[1]))
        os._exit(3)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
    os.kill(os.getpid(), getattr(signal, sys.argv[1]))
"""


SIGNAL_DURING_FORK = """
import os, signal

# Hooks run in the order of their registration, so this signal arrives before Casty resets its handler.
os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), signal.SIGTERM))
from casty.cli.node import signals

with signals.handled_by(lambda: None):
    child = os.fork()
    if child == 0:
        os._exit(3)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.platforms("linux", "darwin", reason="needs fork")
def test_a_forked_child_that_is_terminated_at_once_stops() -> None:
    """[ACTOR-39]"""
    result = subprocess.run(
        [sys.executable, "-c", SIGNAL_DURING_FORK], capture_output=True, text=True, check=True
    )
    assert result.stdout == "-15\n"


@pytest.mark.platforms("linux", "darwin", reason="needs fork")
def test_a_signal_stops_a_forked_child_like_any_process() -> None:
    """[ACTOR-39] A forked child gets the default signal handlers, so that a process pool can stop
    its workers.
    """
    result = subprocess.run(
        [sys.executable, "-c", FORKS, "SIGTERM"], capture_output=True, text=True, check=False
    )
    assert (result.stdout, result.stderr, result.returncode) == ("-15\ntold\n", "", 0)
    result = subprocess.run(
        [sys.executable, "-c", FORKS, "SIGINT"], capture_output=True, text=True, check=False
    )
    assert result.stdout.endswith("told\n")
    assert "KeyboardInterrupt" in result.stderr

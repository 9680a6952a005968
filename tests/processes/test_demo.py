"""The demo command from the README."""

import os
import re
import signal
import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(120)
def test_the_demonstration_loses_nothing() -> None:
    """COMMIT-4, SNAP-8, MEMBERS-8, ACTOR-76, ACTOR-81: The demo kills leaders and replaces every node."""
    done = subprocess.run(
        [sys.executable, "-m", "casty", "demo"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="ascii",
        timeout=100,
        check=False,
        env=os.environ | {"PYTHONIOENCODING": "ascii:strict", "LC_ALL": "C", "PYTHONUTF8": "0"},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "each took effect exactly once.\nThe accounts had 50000 coins at each" in done.stdout
    assert re.search(r"Each transfer has one receipt, although [1-9]\d* attempts", done.stdout)
    assert len(re.findall(r"killed .* with [1-9]\d* jobs open", done.stdout)) == 2
    assert "catches up from the log" in done.stdout
    assert "catches up through a snapshot" in done.stdout
    assert "the cluster has grown to 5" in done.stdout
    assert "n5 killed" not in done.stdout  # not even before it has started
    assert "None of the first 3 machines is left. n4, n5, n6 have the same state" in done.stdout
    assert done.stderr == ""
    assert done.stdout.endswith("...\n")  # non-ASCII characters are replaced
    assert "\x1b" not in done.stdout  # colors need a terminal


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(60)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_exits_without_error_output(number: signal.Signals) -> None:
    with subprocess.Popen(
        [sys.executable, "-m", "casty", "demo", "--plain"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
    ) as demo:
        assert demo.stdout is not None
        assert any("killed (SIGKILL" in line for line in demo.stdout)  # transfers are under way
        demo.send_signal(number)
        _, errors = demo.communicate(timeout=30)
        assert (demo.returncode, errors) == (128 + number, "")

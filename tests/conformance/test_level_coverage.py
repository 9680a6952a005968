"""The level raft executes all of the JavaScript node's Raft code. This test runs only if it is named."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.conformance.v8_coverage import ROOT


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("node.js")
@pytest.mark.needs("strace")
@pytest.mark.timeout(1800)
def test_javascript_node_passes_the_level_raft_which_executes_all_of_its_raft_code() -> None:
    command = [sys.executable, "-m", "tests.conformance.javascript_coverage", "--", "--workers", "2"]
    assert subprocess.run(command, cwd=ROOT).returncode == 0

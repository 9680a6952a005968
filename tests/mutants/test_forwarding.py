"""Tests that the tests of forwarded commands kill each mutant in `forwarding.toml`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.table import FORWARDING, Mutant, load
from tests.support import ROOT

# The mutated library is imported from the working directory, before pytest puts the checkout on the path.
RUN_PYTEST = "import sys, casty, pytest; sys.exit(pytest.main(sys.argv[1:]))"


@pytest.mark.slow
@pytest.mark.parametrize("mutant", load(FORWARDING), ids=lambda mutant: mutant.name)
def test_a_test_of_forwarding_detects_the_injected_bug(mutant: Mutant, tmp_path: Path) -> None:
    mutant.write_to(tmp_path)
    tests = ROOT / "tests" / "raft_host" / "calls" / "test_forwarding.py"
    command = [sys.executable, "-c", RUN_PYTEST, str(tests), "--exitfirst", "-p", "no:cacheprovider"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result.stdout
    assert mutant.stale_error(result.stdout) is None

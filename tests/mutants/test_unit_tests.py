"""Tests that each mutant in `unit_tests.toml` is killed by the test files that it names."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.table import UNIT_TESTS, Mutant, load
from tests.support import ROOT

# The mutated library is imported from the working directory, before pytest puts the checkout on the path.
RUN_PYTEST = "import sys, casty, pytest; sys.exit(pytest.main(sys.argv[1:]))"

# pytest warns about that early import, and the project's settings would make the warning an error.
OPTIONS = ["--exitfirst", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestAssertRewriteWarning"]


@pytest.mark.slow
@pytest.mark.parametrize("mutant", load(UNIT_TESTS), ids=lambda mutant: mutant.name)
def test_a_unit_test_detects_the_injected_bug(mutant: Mutant, tmp_path: Path) -> None:
    mutant.write_to(tmp_path)
    tests = [str(ROOT / path) for path in mutant.killed_by]
    command = [sys.executable, "-c", RUN_PYTEST, *tests, *OPTIONS]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    # The exit status would not do, because it is also 1 if pytest crashes before it runs a test.
    assert " 1 failed" in result.stdout, result.stdout + result.stderr
    assert mutant.stale_error(result.stdout) is None
    print(result.stdout)

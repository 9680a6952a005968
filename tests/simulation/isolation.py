"""Runs a seed of a property test in a new interpreter, so that the run depends on nothing but the seed.

A node describes to its peers the classes that it could decode: those of its trusted packages, and every
subclass of `ApplicationError`. In pytest's process, that includes the classes of all collected tests. They
change the size of those frames, and with it the timing of the whole run. A seed that failed in the whole test
suite could then pass when it is run alone.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Final

import pytest

from tests.support import ROOT

VIOLATIONS_SHOWN_MAX: Final = 20

PRINT_VIOLATIONS: Final = """
import io
import logging
import sys

from {package}.run import run_seed

log = io.StringIO()  # a run may log warnings and still pass, so show them only with a violation
logging.getLogger("casty").addHandler(logging.StreamHandler(log))
violations = run_seed({seed})
if violations:
    print(*violations, sep="\\n")
    print(log.getvalue(), file=sys.stderr)
"""


def check_seed(package: str, seed: int) -> None:
    """Call `run_seed` of the module `run` in `package`, and fail the test if that finds a violation.

    Anything on standard error fails the test too, such as a Python warning or a log call that failed.
    """
    program = PRINT_VIOLATIONS.format(package=package, seed=seed)
    command = [sys.executable, "-X", "utf8", "-W", "error", "-c", program]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8", check=False)
    print(result.stderr, file=sys.stderr)  # pytest shows this if the test fails
    violations = result.stdout.splitlines()
    if violations:
        shown = "\n".join(violations[:VIOLATIONS_SHOWN_MAX])
        pytest.fail(f"seed {seed} has {len(violations)} violations:\n{shown}", pytrace=False)
    if result.returncode != 0 or result.stderr:
        pytest.fail(f"seed {seed} wrote to stderr, or failed (exit status {result.returncode})", pytrace=False)

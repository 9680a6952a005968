"""The README's command for the suite, and the hint for those who try pytest instead."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conformance.nodes import conformance_run
from tests.project.documents import README
from tests.support import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.extended]

[(COMMAND, OUTPUT)] = re.findall(r"\$ (\./tools/dev conformance run .*?)\n(.*?)```", README, re.DOTALL)


def test_the_command_checks_the_quoted_properties(tmp_path: Path) -> None:
    """One case runs for each property. Its partial verdict says how many cases the whole level has."""
    options, node = COMMAND.removeprefix("./tools/dev conformance run").split(" -- ")
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    ended = conformance_run(tmp_path, ["E-06", "R-05", "P-01"], node.split(), *options.split(), PATH=path)
    assert ended.status == 0, ended.out + ended.err
    verdicts = re.findall(r"^  (.+?) +PASS +(\d+) cases", OUTPUT, re.MULTILINE)
    assert len(verdicts) == 3
    for name, count in verdicts:
        assert re.search(rf"{name} +partial \(\d of {count}\)", ended.out), ended.out


def test_pytest_names_the_command() -> None:
    command = [sys.executable, "-m", "pytest", "-pno:cacheprovider", "conformance"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == pytest.ExitCode.NO_TESTS_COLLECTED
    assert COMMAND in ended.stdout

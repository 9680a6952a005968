"""A program's classes have the same wire names in a process started by `multiprocessing`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]

MODULE = "tests.processes.greeting"
SCRIPT = str(Path(__file__).with_name("greeting.py"))
PROGRAMS = {
    "script": ([SCRIPT], "__main__"),
    "module": (["-m", MODULE], MODULE),
    "run_path": (["-c", f"import runpy; runpy.run_path({SCRIPT!r}, run_name='__main__')"], "__main__"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "method"),
    [*((program, "spawn") for program in PROGRAMS), ("module", "forkserver"), ("script", "fork")],
)
def test_a_programs_classes_have_one_name_in_all_its_processes(program: str, method: str) -> None:
    """VALUE-2, ACTOR-32: A child finds an actor by class, and sends it dataclasses, enums and
    nested classes.
    """
    arguments, name = PROGRAMS[program]
    command = [sys.executable, *arguments, method]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False)
    assert result.stdout, result.stderr
    observed = json.loads(result.stdout)
    assert observed.pop("module") == ("__main__" if method == "fork" else "__mp_main__")
    assert observed == {"at import": f"{name}:Greeting", "answer": "Hello, you", "is its own": True}

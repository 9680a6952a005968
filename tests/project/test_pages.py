"""A block of Python in an operator's page is a whole program if the page shows its output. It prints that."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import DOCS

PROGRAM = re.compile(r"```python\n(import (?:(?!```).)*)```\n\n```text\n(.*?)```", re.DOTALL)
PROGRAMS = {
    f"{page.stem}-{number}": found
    for page in sorted((DOCS / "operations").glob("*.md"))
    for number, found in enumerate(PROGRAM.findall(page.read_text()), 1)
}


@pytest.mark.processes
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_program_prints_what_the_page_says(name: str, tmp_path: Path) -> None:
    code, output = PROGRAMS[name]
    (script := tmp_path / "program.py").write_text(code)
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, cwd=tmp_path, check=False)
    assert (done.returncode, done.stdout) == (0, output), done.stderr

"""Every wire-dump command in its own README and the main one runs and prints the output shown."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys

import pytest

from tests.project.documents import README
from tests.support import ROOT
from wire_dump.arguments import COMMANDS

PAGE = (ROOT / "tools" / "wire_dump" / "README.md").read_text(encoding="utf-8")
BLOCKS = re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL)
[MAIN_BLOCK] = re.findall(r"```console\n(\$ \./tools/wire-dump.*?)```", README, re.DOTALL)
EXAMPLES = [
    (found[1], found[2])
    for block in [*BLOCKS, MAIN_BLOCK]
    for found in re.finditer(r"\$ (.*)\n((?:(?!\$ ).*\n)*)", block)
]


@pytest.mark.parametrize(("command", "output"), EXAMPLES, ids=[command for command, _ in EXAMPLES])
@pytest.mark.platforms("linux", "darwin", reason="the examples are for a POSIX shell")
def test_every_example_prints_the_output_on_the_page(command: str, output: str) -> None:
    """Each example is run in a shell from the root of the checkout."""
    tool = f"{shlex.quote(sys.executable)} tools/wire-dump"
    done = subprocess.run(
        command.removeprefix("./").replace("tools/wire-dump", tool, 1),
        shell=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
        check=False,
        timeout=200,
    )
    assert done.stdout == output


def test_the_page_has_examples_and_names_every_command() -> None:
    assert len(EXAMPLES) >= 8
    for name in COMMANDS:
        assert name in PAGE or name == "show"

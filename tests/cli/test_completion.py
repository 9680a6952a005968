"""Tests tab completion for the `casty` command, in a real bash."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from casty.cli.exit_status import EXIT_UNSUPPORTED
from casty.cli.main import main

# Calls the function that the script has registered, with the variables that bash sets when Tab is pressed.
PRESS_TAB = """
eval "$1"
COMP_LINE=$2 COMP_POINT=${#2} COMP_TYPE=9
[[ $(complete -p casty) =~ -F\\ ([^ ]+) ]] && "${BASH_REMATCH[1]}" casty
echo "${COMPREPLY[@]}"
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("line", "candidates"),
    [
        ("casty re", "restore recover"),
        ("casty actors list --pre", "--prefix"),
        ("casty node --log-format ", "text json"),
    ],
)
def test_bash_completes_commands_options_and_values(
    line: str, candidates: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["completion", "bash"]) == 0
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    command = ["bash", "-c", PRESS_TAB, "bash", capsys.readouterr().out, line]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == candidates.split()


def test_without_the_extra_the_error_says_what_to_install(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(sys.modules, "argcomplete", None)
    assert main(["completion", "bash"]) == EXIT_UNSUPPORTED
    out, err = capsys.readouterr()
    assert (out, err.endswith(": pip install argcomplete\n")) == ("", True)

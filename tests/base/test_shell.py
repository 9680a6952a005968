"""Tests of quoting command-line arguments for cmd.exe and PowerShell.

`tests/monitoring/test_alerts.py` runs the POSIX quoting through Bash.
"""

import json
import subprocess
import sys

import pytest

from casty.base.shell import UNQUOTABLE, windows_word

QUOTED = ["a b", "it's", "a&exit", "a|b>c^", "(a);b", "a:1,b:2", "@a", "-a.b", "[::1]:80", "C:\\a b\\c", "é#{}"]


@pytest.mark.parametrize("text", ["n1", "cart/ann", "127.0.0.1:8001"])
def test_a_plain_word_is_not_quoted(text: str) -> None:
    assert windows_word(text) == text


@pytest.mark.parametrize("text", QUOTED, ids=ascii)
def test_punctuation_gets_the_quotes_that_both_shells_know(text: str) -> None:
    assert windows_word(text) == f'"{text}"'


@pytest.mark.parametrize(
    "text",
    ["", "$(exit)", "`n", "%PATH%", "!PATH!", 'a"&exit', "a\u201d;exit", "a b\\", "a\n", "\x1b"],
    ids=ascii,
)
def test_text_that_a_shell_would_interpret_between_quotes_is_left_out(text: str) -> None:
    assert windows_word(text) == UNQUOTABLE


@pytest.mark.extended
@pytest.mark.platforms("win32", reason="runs cmd.exe")
def test_quoted_text_passes_through_cmd_unchanged() -> None:
    script = "import json, sys; print(json.dumps(sys.argv[1:]))"
    command = " ".join(map(windows_word, [sys.executable, "-c", script, *QUOTED]))
    assert json.loads(subprocess.check_output(command, shell=True)) == QUOTED

"""Tests that the output of `casty` fits a terminal, stays complete in a pipe, and escapes untrusted text."""

import io
import re
import shlex
import time
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from casty.base.text import printable
from casty.cli.admin import progress
from casty.cli.admin.status import format_report
from casty.cli.admin.tables import TextTable, format_blocks
from casty.cli.arguments import parse
from casty.cli.node.settings import SETTINGS
from casty.cli.output import format_text, say, warn
from casty.monitoring.report import Report
from casty.monitoring.tables import HEADER
from tests.cli.statuses import answer, rows

WIDTH = 80
STYLE = re.compile(r"\x1b\[(?:0|1|31)m")
"""Matches the escape sequences for the styles that tables use."""
CONTROL_SEQUENCE = re.compile(r"\x1b\[[0-9?;]*[A-Za-z]")

ATTACKS = (
    "\x1b[2J",
    "\x1b]0;title\x07",
    "\x9b",
    "\r",
    "\n",
    "\u202e",
    "[blink]",
    "[/]",
    ":smile:",
    "{0}",
    "\\",
)
untrusted = st.lists(st.sampled_from([*ATTACKS, " ", "漢", "x" * 30]) | st.text(max_size=5), max_size=8).map(
    "".join
)


class Stream(io.TextIOWrapper):
    """An in-memory terminal or pipe."""

    def __init__(self, *, is_terminal: bool = True, encoding: str = "utf-8") -> None:
        self._bytes = io.BytesIO()
        self._is_terminal = is_terminal
        super().__init__(self._bytes, encoding, newline="", write_through=True)

    def isatty(self) -> bool:
        return self._is_terminal

    def text(self) -> str:
        return self._bytes.getvalue().decode(self.encoding)


@pytest.fixture(autouse=True, scope="module")
def terminal_of_80_columns() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TERM", "xterm")
        patch.setenv("COLUMNS", str(WIDTH))
        patch.delenv("NO_COLOR", raising=False)
        patch.setattr(progress, "REDRAW_SECONDS", 0)
        yield


def widest(text: str) -> int:
    return max(map(cell_len, CONTROL_SEQUENCE.sub("", text).splitlines()))


def without_spaces(text: str) -> str:
    return "".join(text.split())


@pytest.mark.extended
@given(text=untrusted, is_terminal=st.booleans())
def test_untrusted_text_is_shown_literally_and_in_full(text: str, is_terminal: bool) -> None:
    table = TextTable([("ACTOR", "SIZE"), (text, "1"), ("other", text)], failing={"other"})
    for block, copies in ((text, 1), (table, 2)):
        shown = format_blocks([block], Stream(is_terminal=is_terminal))
        if is_terminal:
            shown = STYLE.sub("", shown)
        assert shown.replace("\n", "").isprintable()
        assert without_spaces(shown).count(without_spaces(printable(text))) >= copies

    stream = Stream(is_terminal=is_terminal)
    with redirect_stdout(stream), redirect_stderr(stream):
        say(text)
        warn(text)
    assert stream.text().replace("\n", "").isprintable()


@pytest.mark.parametrize("attack", ATTACKS)
def test_progress_shows_untrusted_text_literally(attack: str) -> None:
    with redirect_stderr(Stream()) as terminal, progress.ProgressLine() as line:
        line.show(f"blocked: {attack}.")
    assert f"blocked: {printable(attack)}." in terminal.text()


@pytest.mark.extended
@given(
    arguments=st.lists(st.text("a-' \"\\$`:", max_size=12), max_size=12),
    introduction=st.sampled_from(
        ["  ", "The archive belongs to another cluster. " * 2 + "To take it over, run: "]
    ),
)
@pytest.mark.platforms("linux", "darwin", reason="on Windows, commands are not wrapped")
def test_a_wrapped_command_means_the_same_to_a_shell(arguments: list[str], introduction: str) -> None:
    command = ["casty", "actors", *arguments]
    shown = format_text(introduction + shlex.join(command), Stream())
    pasted = shown[shown.index("casty") :]
    assert shlex.split(pasted.replace(" \\\n", " ")) == command
    assert widest(shown) <= WIDTH


@pytest.mark.platforms("win32", reason="PowerShell and cmd.exe continue lines differently")
def test_a_long_command_stays_on_one_line() -> None:
    command = "  casty members add " + "node " * WIDTH + "--yes"
    assert format_text(command, Stream()) == command


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_text_is_wrapped_only_on_a_terminal_and_only_between_words(encoding: str) -> None:
    words = ["漢字…"] * 15 + ["0d5c1f3e-7b52-8c04-9e6a-3f81c2d7a940", "`casty members replace n1`"] * 5
    text = " ".join(words)
    shown = format_text(text, Stream(encoding=encoding))
    assert widest(shown) <= WIDTH
    assert shown.count(words[-1]) == shown.count(words[-2]) == 5
    assert shown.replace("\n", " ") == format_text(text, Stream(is_terminal=False, encoding=encoding))


def report_with(address: str, index: int = 9) -> Report:
    """Return a `casty status` report in which n1 leads at `address`, and n2 does not answer.

    `index` is the leader's commit index.
    """
    leader = answer("n1", rows("n1", "n2", away="n2"), address=address, commit=index, applied=index)
    return Report({"n1": leader, "n2": None}, index)


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
@pytest.mark.parametrize("index", [9, 1_798_271_061_000_123])
@pytest.mark.parametrize("host_length", [9, 25, 45, 63])
def test_the_status_fits_a_terminal_and_is_complete_in_a_pipe(
    host_length: int, index: int, encoding: str
) -> None:
    address = "h" * host_length + ":8001"
    report = report_with(address, index)
    shown = format_report(report, "", Stream(encoding=encoding))
    assert widest(shown) <= WIDTH
    for essential in (address, "does not answer", "COMMIT", "LAG", "VERSION"):
        assert essential in shown
    piped = format_report(report, "", Stream(is_terminal=False, encoding=encoding))
    assert piped.splitlines()[0].split() == list(HEADER)
    assert "\x1b" not in piped


@pytest.mark.parametrize("variables", [{}, {"NO_COLOR": "1"}, {"TERM": "dumb"}], ids=str)
def test_a_failing_member_is_red_unless_color_is_off(
    variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    shown = format_report(report_with("127.0.0.1:8001"), "", Stream())
    assert widest(shown) <= WIDTH
    if variables:
        assert "\x1b" not in shown
    else:
        assert ["\x1b[31m" in line for line in shown.splitlines()[:3]] == [False, False, True]


def test_a_key_that_is_wider_than_the_terminal_stays_on_one_line() -> None:
    key = "user/" + "x" * WIDTH
    assert TextTable([("ACTOR", "SIZE"), (key, "2 KiB")]).format(Stream()) == f"{key}\n  size: 2 KiB"


def test_progress_estimates_the_remaining_time_of_each_phase(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    with redirect_stderr(Stream()) as terminal, progress.ProgressLine() as line:
        for activity, seconds in (("verifying", 1), ("restoring " * 8, 10)):
            for done in (1, 2, 3):
                now += seconds
                line.show_bytes(activity, done << 20, 10 << 20)
    shown = CONTROL_SEQUENCE.sub("", terminal.text())
    assert re.search(r"verifying: 3.0 MiB of 10.0 MiB .* 30% 00:07 left", shown)
    assert re.search(r"restoring .* 30% 01:10 left", shown)
    assert widest(shown) <= WIDTH
    assert terminal.text().endswith("\x1b[2K"), "the line is cleared"


def help_texts(*command: str) -> Iterator[str]:
    """Yield the help of a command and of all its subcommands."""
    with redirect_stdout(Stream()) as terminal, pytest.raises(SystemExit):
        parse([*command, "--help"])
    text = CONTROL_SEQUENCE.sub("", terminal.text())  # argparse uses color since Python 3.14
    yield text
    indent = "    " if command else "  "
    for name in re.findall(rf"(?m)^{indent}([a-z][a-z-]+)  ", text):
        yield from help_texts(*command, name)


def test_the_help_of_a_node_lists_every_setting_once_under_a_heading() -> None:
    text = next(help_texts("node"))
    assert re.findall(r"(?m)^(\w[\w ]*):$", text) == [
        "options",
        "common options",
        "TLS",
        "storage and backup",
        "tuning",
        "emergencies",
        "test launchers",
    ]
    flags = [setting.flag for name, setting in SETTINGS.items() if name != "app"]
    assert sorted(re.findall(r"(?m)^  (--[a-z-]+)", text)) == sorted([*flags, "--describe"])


@pytest.mark.extended
def test_every_help_text_fits() -> None:
    texts = list(help_texts())
    assert any("casty actors leases" in text for text in texts)
    assert [line for text in texts for line in text.splitlines() if len(line) > WIDTH] == []

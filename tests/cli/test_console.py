"""Console output adapts to terminals, limited encodings and broken streams."""

import errno
import io
import os
import re
import subprocess
import sys
from contextlib import closing, redirect_stderr, redirect_stdout
from typing import TextIO

import pytest

from casty.cli.console import EXIT_IO, argument, complain, is_coloured, json_text, program
from casty.cli.demo.view import LiveView, PlainView, Row, open_view


class Terminal(io.StringIO):
    """An in-memory stream that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("variables", "live", "coloured"),
    [
        ({"TERM": "xterm", "COLUMNS": "100"}, True, True),
        ({"TERM": "xterm", "COLUMNS": "100", "NO_COLOR": "1"}, True, False),
        ({"TERM": "dumb", "COLUMNS": "100"}, False, False),
        ({"TERM": "xterm", "COLUMNS": "40"}, False, True),
    ],
)
def test_the_demonstration_draws_as_the_terminal_can(
    variables: dict[str, str], live: bool, coloured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Color and the live view are enabled independently of each other."""
    monkeypatch.delenv("NO_COLOR", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    out = Terminal()
    monkeypatch.setattr(sys, "stdout", out)
    view = open_view(plain=False)
    assert isinstance(view, LiveView if live else PlainView)
    assert isinstance(open_view(plain=True), PlainView)
    assert is_coloured() is coloured
    view.event("something " * 30, "good")
    view.update([Row("n1", "leader", 1, 2, 3, 4), Row("n2", "killed")], "transfers: 1")
    assert ("\x1b[1;32m" in out.getvalue()) is (live and coloured)
    view.close()
    shown = re.sub(r"\x1b\[[0-9?;]*[A-Za-z]", "", out.getvalue())
    assert max(map(len, shown.splitlines())) <= int(variables["COLUMNS"])
    assert shown.count("something") == 30


def test_characters_that_a_stream_lacks_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A character becomes an ASCII equivalent, the raw byte of a file name, or an escape sequence."""
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(raw, "ascii", errors="casty.plain", newline="\n"))
    complain("a → b… \udcff ☃")
    assert raw.getvalue() == b"a -> b... \\xff \\u2603\n"
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "utf-8"))
    assert json_text({"a": "é"}) == '{"a": "é"}'
    assert json_text({"a": "é\udcff"}) == '{"a": "\\u00e9\\udcff"}'
    if sys.platform != "win32":  # where arguments are not bytes
        assert argument("\udcff é") == "\\xff é"


def test_the_live_view_leaves_the_cursor_visible_even_if_it_is_never_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    terminal = Terminal()
    with closing(LiveView(terminal)) as view:
        view.update([Row("n1", "leader")], "transfers: 1")
        assert terminal.getvalue().rfind("\x1b[?25h") > terminal.getvalue().rfind("\x1b[?25l")


def broken_pipe() -> TextIO:
    reader, writer = os.pipe()
    os.close(reader)
    return open(writer, "w", encoding="utf-8")


@pytest.mark.parametrize(("flush", "status"), [(True, 0), (False, 3)], ids=["while running", "at exit"])
@pytest.mark.platforms("linux", "darwin", reason="on Windows, only the process's original streams are adapted")
def test_a_broken_pipe_ends_a_program_quietly(flush: bool, status: int) -> None:
    @program
    def main() -> int:
        print("result", flush=flush)
        return 3

    with broken_pipe() as pipe, redirect_stdout(pipe), redirect_stderr(io.StringIO()) as errors:
        assert main() == status
    assert errors.getvalue() == ""


@pytest.mark.extended
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_process_whose_reader_has_gone_exits_quietly(unbuffered: str) -> None:
    """Windows reports a broken pipe as an invalid argument."""
    script = "from casty.cli.console import program; program(lambda: print('result' * 10_000))()"
    environment = os.environ | {"PYTHONUNBUFFERED": unbuffered}
    with broken_pipe() as pipe:
        done = subprocess.run(
            [sys.executable, "-c", script], stdout=pipe, stderr=subprocess.PIPE, env=environment, timeout=60
        )
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize("flush", [True, False], ids=["while running", "at exit"])
def test_lost_output_is_reported_instead_of_success(flush: bool) -> None:
    @program
    def main() -> int:
        print("result", flush=flush)
        sys.exit(0)

    with (
        open(os.open(os.devnull, os.O_RDONLY), "w", encoding="utf-8") as unwritable,
        redirect_stdout(unwritable),
        redirect_stderr(io.StringIO()) as errors,
        pytest.raises(SystemExit) as raised,
    ):
        sys.exit(main())
    assert raised.value.code == EXIT_IO
    assert errors.getvalue() == f"standard output cannot be written: {os.strerror(errno.EBADF)}\n"


def test_an_error_from_another_file_is_not_blamed_on_standard_output() -> None:
    @program
    def main() -> int:
        raise OSError(errno.ENOSPC, "disk full", "backup")

    with pytest.raises(OSError, match="backup"):
        main()


def test_broken_standard_error_is_redirected_to_the_null_device() -> None:
    with broken_pipe() as pipe, redirect_stderr(pipe):
        complain("unread")
        assert os.path.samestat(os.fstat(pipe.fileno()), os.stat(os.devnull))


def test_closed_standard_output_is_replaced_by_the_null_device() -> None:
    with redirect_stdout(None):
        assert program(lambda: 3)() == 3
        with sys.stdout as replacement:
            assert os.path.samestat(os.fstat(replacement.fileno()), os.stat(os.devnull))

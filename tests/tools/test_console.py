"""Every program of the project gets along with any standard streams, any locale and any name of a file."""

from __future__ import annotations

import ast
import io
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest

from casty.cli.demo.view import LiveView, PlainView, Row, Tally, open_view
from casty_console import PLAIN, argument, complain, is_coloured, json_text, program
from tests.support import ROOT, syntax_tree
from tests.support.in_forks import run_in_forks

DATA = ROOT / "tests" / "tools" / "wire_dump" / "data"
FRAME = "08 0002 6e31 00000028 84a47465726d05ac726571756573745f7465726d05a373657101ac766f74655f6772616e746564c3"

PLACES = ("casty", "conformance", "tools", "spec")
OUR_OWN = {
    "conformance/harness/process_reaper.py": "writes nothing",
    "conformance/harness/node/fork_loop.py": "runs in the Python of the node, which may lack this project",
    "conformance/fake_nodes.py": "its nodes break the rules on purpose",
    "casty/__main__.py": "calls casty.cli.main",
    "conformance/minimal/node.py": "uses nothing of this project",
    "conformance/minimal/disk.py": "uses nothing of this project",
    "conformance/minimal/peers.py": "uses nothing of this project",
}
"""Programs that need no console, and why."""

CASTY = [sys.executable, "-m", "casty"]
CONFORMANCE = [sys.executable, "-m", "conformance"]
DUMP = [sys.executable, str(ROOT / "tools" / "wire-dump")]

COMMANDS: dict[str, list[str]] = {
    "casty --help": [*CASTY, "--help"],
    "casty demo --help": [*CASTY, "demo", "--help"],
    "casty node --describe": [*CASTY, "node", "--describe"],
    "casty node, a wrong name": [*CASTY, "node", "--node-id", "→ ☃"],
    "conformance --help": [*CONFORMANCE, "--help"],
    "conformance list": [*CONFORMANCE, "list", "--nightly"],
    "conformance explain": [*CONFORMANCE, "explain", "W2"],
    "conformance explain, a case": [*CONFORMANCE, "explain", "F-01"],
    "conformance rules": [*CONFORMANCE, "rules"],
    "conformance, what is not there": [*CONFORMANCE, "explain", "→ ☃"],
    "conformance compare, no file": [*CONFORMANCE, "compare", "→ ☃"],
    "wire-dump --help": [*DUMP, "--help"],
    "wire-dump": [*DUMP, str(DATA / "trace.jsonl"), "-d", "4", "-c", "40"],
    "wire-dump, JSON": [*DUMP, str(DATA / "cluster.pcap"), "-o", "json", "-c", "40"],
    "wire-dump, no such file": [*DUMP, "→ ☃"],
    "wire-dump check": [*DUMP, "check", str(DATA / "trace.jsonl")],
    "wire-dump stats": [*DUMP, "stats", str(DATA / "trace.jsonl")],
    "wire-dump follow": [*DUMP, "follow", str(DATA / "cluster.pcap")],
    "wire-dump decode": [*DUMP, "decode", *FRAME.split()],
    "wire-dump decode, no hex": [*DUMP, "decode", "→☃"],
    "wire-dump encode": [
        *DUMP,
        "encode",
        '{"type": "PING", "name": "→ ☃", "payload": {"id": 0, "pong": true}}',
    ],
    "wire-dump -f": [*DUMP, str(DATA / "trace.jsonl"), "-f", '"→ ☃"'],
    "wire-dump live": [*DUMP, "live", "→ ☃"],
    "wire-dump replay": [*DUMP, "replay", str(DATA / "trace.jsonl"), "--from", "→ ☃", "--to", "127.0.0.1:1"],
    "simulate --help": [sys.executable, str(ROOT / "tools" / "simulate.py"), "--help"],
    "bench --help": [sys.executable, str(ROOT / "tools" / "bench"), "--help"],
    "stress --help": [sys.executable, str(ROOT / "tools" / "stress"), "--help"],
    "fuzz": [sys.executable, "-m", "tests.tools.wire_dump.fuzz", "--inputs", "5"],
    "mutants --help": [sys.executable, "-m", "tests.mutants", "--help"],
}
BARE = {"LANG": "C", "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def source_files() -> list[Path]:
    """The modules of all programs."""
    return [path for place in PLACES for path in sorted((ROOT / place).rglob("*.py"))]


def ran(
    command: Sequence[str | bytes],
    environment: dict[str, str] | None = None,
    *,
    given: bytes = b"",
    around: str = "",
    folder: Path = ROOT,
) -> subprocess.CompletedProcess[bytes]:
    """Runs a command; `around` is what a shell does with it, such as `"$@" | head`."""
    words = ["bash", "-c", around, "bash", *command] if around else command
    return subprocess.run(
        words,
        input=given,
        capture_output=True,
        cwd=folder,
        env=with_locale(environment),
        check=False,
        timeout=200,
    )


def all_ran(
    commands: Iterable[Sequence[str | bytes]], environment: dict[str, str] | None = None
) -> list[subprocess.CompletedProcess[bytes]]:
    """Runs commands, all in the same environment."""
    return run_in_forks(list(commands), with_locale(environment))


def with_locale(environment: dict[str, str] | None) -> dict[str, str]:
    """This process's environment with these variables, and UTF-8 where they say nothing else."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("LC_", "PYTHONIO"))}
    return clean | {"LC_ALL": "C.UTF-8", "NO_COLOR": "1"} | (environment or {})


@pytest.mark.slow
def test_no_program_fails_because_of_the_terminal_s_encoding() -> None:
    """The same status as in UTF-8, no traceback, the same text, with an equivalent for each of our signs."""
    outcomes = zip(all_ran(COMMANDS.values()), all_ran(COMMANDS.values(), BARE), strict=True)
    for name, (plain, told) in zip(COMMANDS, outcomes, strict=True):
        assert b"Traceback" not in plain.stderr + told.stderr, told
        assert told.returncode == plain.returncode, told
        is_echoed = any("☃" in word for word in COMMANDS[name])  # which the locale C takes for bytes
        if not is_echoed and name not in ("fuzz", "wire-dump, JSON"):  # times; escapes
            said = plain.stdout.decode() + plain.stderr.decode()
            assert words(told.stdout + told.stderr) == words(said.encode("ascii", "casty.plain")), name


def words(text: bytes) -> list[str]:
    """Wherever lines are broken."""
    return text.decode("ascii").split()


@pytest.mark.slow
def test_each_encoding_shows_its_own_characters() -> None:
    """What it has stays as it is; terminals of Windows have code pages."""
    names = ("wire-dump", "conformance, what is not there", "conformance explain, a case")
    commands = [COMMANDS[name] for name in names]
    in_utf_8 = all_ran(commands)
    for encoding in ("cp437", "cp932"):  # the locale C is ASCII: see above
        outcomes = all_ran(commands, {"PYTHONIOENCODING": f"{encoding}:strict"})
        for plain, told in zip(in_utf_8, outcomes, strict=True):
            assert told.returncode == plain.returncode
            for expected, found in ((plain.stdout, told.stdout), (plain.stderr, told.stderr)):
                assert found == expected.decode().encode(encoding, "casty.plain"), encoding


@pytest.mark.slow
def test_json_is_equal_in_every_encoding() -> None:
    """Escapes, not equivalents: it is read by machines."""
    frame = '{"type": "ACTOR_MSG", "name": "é→☃", "payload": {"text": "é→𝄞"}}'
    encoded = ran([*DUMP, "encode", frame], BARE)
    assert encoded.stdout == ran([*DUMP, "encode", frame]).stdout
    found = [
        json.loads(ran([*DUMP, "-", "-o", "json"], environment, given=encoded.stdout).stdout.decode(encoding))
        for encoding, environment in (
            ("utf-8", {}),
            ("ascii", BARE),
            ("cp1252", {"PYTHONIOENCODING": "cp1252"}),
        )
    ]
    assert all(each == found[0] for each in found)
    assert (found[0]["name"], found[0]["payload"]) == ("é→☃", {"text": "é→𝄞"})
    again = ran([*DUMP, "encode", "-"], BARE, given=json.dumps(found[0], ensure_ascii=False).encode())
    assert again.stdout == encoded.stdout


def test_json_from_standard_input_is_utf_8() -> None:
    """What is not is shown with its place."""
    told = ran([*DUMP, "encode", "-"], given=b'\n{"type": "\xff"}\n')
    assert told.returncode == 64
    assert told.stderr == b"wire-dump: line 2: expected UTF-8, got byte ff in column 11\n"


def test_arguments_are_utf_8_in_every_locale(tmp_path: Path) -> None:
    """A filter finds the same frames."""
    frame = '{"type": "ACTOR_MSG", "name": "a", "payload": {"text": "é→"}}'
    (tmp_path / "said").write_bytes(bytes.fromhex(ran([*DUMP, "encode", frame]).stdout.decode()))
    for environment in ({}, BARE):
        command = [*DUMP, str(tmp_path / "said"), "--input", "raw", "-f", 'message.text == "é→"', "-o", "hex"]
        assert len(ran(command, environment).stdout.splitlines()) == 1


@pytest.mark.slow
def test_a_file_may_have_any_name(tmp_path: Path) -> None:
    """Bytes that are no text: read, written and named."""
    folder = os.fsencode(tmp_path)
    capture, picture, page = (folder + name for name in (b"/\xff\xfe.pcap", b"/\xff.svg", b"/\xff.html"))
    Path(os.fsdecode(capture)).write_bytes((DATA / "cluster.pcap").read_bytes())
    for path, environment in ((picture, BARE), (page, {})):
        drawn = ran([*DUMP, "graph", capture, "-o", path, "--title", b"\xff \xe2\x86\x92"], environment)
        assert (drawn.returncode, drawn.stderr) == (0, b"")
        assert "\\xff →" in Path(os.fsdecode(path)).read_text(encoding="utf-8")
    commands: list[tuple[list[str | bytes], int]] = [
        ([*DUMP, b"\xff\xfe"], 66),
        ([*DUMP, "live", "0=127.0.0.1:1", "--save", b"none/\xff\xfe"], 64),
        ([*CONFORMANCE, "compare", b"\xff\xfe"], 64),
        ([*CONFORMANCE, "run", "--out", b"/dev/null/\xff\xfe", "--", "true"], 64),
        ([*CONFORMANCE, "run", "--expect", b"\xff\xfe", "--", "true"], 64),
        ([*CONFORMANCE, "run", "--", b"./\xff\xfe"], 64),
        ([*CONFORMANCE, "replay", b"\xff\xfe"], 64),
        ([*CASTY, "node", "--config", b"\xff\xfe"], 64),
        ([*CASTY, "node", "--tls-cert", b"\xff\xfe", "--tls-key", b"\xff\xfe", "--tls-ca", b"\xff\xfe"], 64),
        ([*CASTY, "node", "--node-id", b"\xff\xfe"], 64),
        ([*CASTY, "node", "--data-dir", b"/dev/null/\xff\xfe"], 64),
    ]
    outcomes = all_ran([command for command, _ in commands], BARE)
    for told, (_, status) in zip(outcomes, commands, strict=True):
        assert (told.returncode, b"Traceback" in told.stderr) == (status, False), told
        assert told.stdout == b"" and told.stderr.isascii()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["wire-dump", "wire-dump --help"])
def test_streams_may_be_closed_full_or_without_a_reader(name: str) -> None:
    """Quiet where nobody reads; 74 where it cannot be written; what is for standard error stays there."""
    command = COMMANDS[name]
    status = ran(command).returncode
    for closed in (">&-", ">&- 2>&- <&-", "2> >(true)"):
        told = ran(command, around=f'"$@" {closed}')
        assert (told.returncode, told.stderr) == (status, b""), closed
    left = ran(command, around='set -o pipefail; "$@" | true')
    assert (left.returncode in (0, status), left.stderr) == (True, b"")
    if "--help" in name:
        return  # argparse says nothing of it
    full = ran(command, around='"$@" >/dev/full')
    assert full.returncode == 74
    assert full.stderr == b"standard output cannot be written: No space left on device\n"


def test_errors_go_only_to_standard_error() -> None:
    """Where that is closed, it is lost, and the status is not."""
    for closed in ("2>&-", "2> >(true)", ">&- 2>&-"):
        told = ran([*DUMP, "no such file"], around=f'"$@" {closed}')
        assert (told.returncode, told.stdout) == (66, b"")
    told = ran([*CASTY, "node", "--port", "x"], around='"$@" >&- 2>&-')
    assert (told.returncode, told.stdout) == (64, b"")


def test_a_node_without_a_reader_of_its_log_ends_normally() -> None:
    """Standard error is a pipe without a reader, or closed."""
    for closed in ("2> >(true)", "2>&-", ">&-"):
        command = [*CASTY, "node", "--size", "1", "--log-level", "debug"]
        told = ran(command, {"CF_EXIT_ON_EOF": "1"}, around=f'"$@" {closed}')
        assert told.returncode == 0, told


@pytest.mark.parametrize("width", ["0", "1", "x"])
def test_any_terminal_width_works(width: str) -> None:
    """COLUMNS may be wrong; NO_COLOR and a terminal that knows no escape sequences, too."""
    for name in ("conformance --help", "wire-dump --help"):
        assert ran(COMMANDS[name], {"COLUMNS": width, "TERM": "dumb"}).returncode == 0


class Terminal(io.StringIO):
    """A stream that says it is a terminal."""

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
    """Colours and a live view are two questions."""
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
    view.update([Row("n1", "leader", 1, 2, 3, 4), Row("n2", "killed")], Tally(1, 2, 3))
    assert ("\x1b[1;32m" in out.getvalue()) is (live and coloured)
    if live:
        shown = re.sub(r"\x1b\[[0-9?;]*[A-Za-z]|\r", "", out.getvalue()).splitlines()
        assert max(map(len, shown)) < int(variables["COLUMNS"])


def test_each_of_our_characters_has_an_ascii_equivalent() -> None:
    """A new one in a text of the programs is put into the table, or is an example of what users write."""
    examples = {"ß", "ö", "ñ", "é", "☃", "𝄞", "😀", "́", "\uffff", "\u202e", "\ufdfd", "\ud800"}
    known = {*map(chr, range(128)), *PLAIN, *examples}
    found: dict[str, str] = {}
    for path in source_files():
        text = path.read_text(encoding="utf-8")
        may_have_others = {*text} - known or re.search(r"\\(?:[uUN]|x[89a-fA-F]|[2-7][0-7])", text)
        for node in ast.walk(syntax_tree(path)) if may_have_others else ():
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                place = f"{path}:{node.lineno}"
                found |= {sign: place for sign in node.value if ord(sign) > 127}
    assert {sign: place for sign, place in found.items() if sign not in known} == {}
    assert all(instead.isascii() for instead in PLAIN.values())


def test_every_program_uses_the_console_module() -> None:
    """What can be started as a script or a module, or is installed as a command."""
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]
    installed = [place.partition(":")[0].replace(".", "/") for place in scripts.values()]
    is_main = '__name__ == "__main__"'
    started = {path for path in source_files() if is_main in path.read_text(encoding="utf-8")}
    started |= {path for path in source_files() if any(str(path).endswith(f"/{name}.py") for name in installed)}
    programs = {path for path in started if str(path.relative_to(ROOT)) not in OUR_OWN}
    assert len(programs) >= 10
    for path in programs:
        mains = [
            node for node in syntax_tree(path).body if isinstance(node, ast.FunctionDef) and node.name == "main"
        ]
        assert [ast.unparse(mark) for main in mains for mark in main.decorator_list] == ["program"], path


def test_encodings_are_explicit_and_errors_use_complain() -> None:
    """Text files and pipes have an encoding that is named; standard error is written by `complain`."""
    wrong: list[str] = []
    opened_as_text = re.compile(r"(?:^|\.)(?:open|fdopen)\((?:.*, )?['\"](?:r|w|a|x|r\+|w\+)['\"]")
    telling = re.compile(r"(?:read_text|write_text|open)\(|\b(?:text|file)=")
    for path in source_files():
        tree = syntax_tree(path) if telling.search(path.read_text(encoding="utf-8")) else ast.Module([], [])
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            name = getattr(call.func, "attr", getattr(call.func, "id", ""))
            given = {
                word.arg: ast.unparse(word.value)
                for word in call.keywords
                if word.arg in ("encoding", "file", "text")
            }
            is_text = name in ("read_text", "write_text") or (
                name in ("open", "fdopen")
                and isinstance(call.func, ast.Name | ast.Attribute)
                and opened_as_text.search(ast.unparse(call))
            )
            if (is_text and "encoding" not in given) or given.get("text") == "True":
                wrong.append(f"{path}:{call.lineno}: {ast.unparse(call)}")
            is_complaint = name == "print" and given.get("file") == "sys.stderr"
            if is_complaint and path.name != "casty_console.py" and str(path.relative_to(ROOT)) not in OUR_OWN:
                wrong.append(f"{path}:{call.lineno}: {ast.unparse(call)}")
    assert wrong == []


def test_a_program_ends_with_its_own_status(capsys: pytest.CaptureFixture[str]) -> None:
    """And with 0 where its reader has gone; any other error is its own."""

    @program
    def good() -> int:
        print("→ \udcff")
        return 3

    @program
    def unread() -> int:
        raise BrokenPipeError

    @program
    def bad() -> int:
        raise ValueError("mine")

    assert (good(), unread()) == (3, 0)
    with pytest.raises(ValueError, match="mine"):
        bad()
    assert capsys.readouterr().out == "→ \\xff\n"


def test_characters_that_a_stream_lacks_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The unit: equivalents, bytes of names, and numbers for all others."""
    raw = io.BytesIO()
    monkeypatch.setattr(sys, "stderr", io.TextIOWrapper(raw, "ascii", errors="casty.plain"))
    complain("a → b… \udcff ☃")
    assert raw.getvalue() == b"a -> b... \\xff \\u2603\n"
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "utf-8"))
    assert json_text({"a": "é"}) == '{"a": "é"}'
    assert json_text({"a": "é\udcff"}) == '{"a": "\\u00e9\\udcff"}'
    assert argument("\udcff é") == "\\xff é"

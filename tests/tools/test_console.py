"""The installed programs work with any standard streams, any locale and any file name."""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

import pytest

from casty.cli.console import PLAIN
from tests.support import ROOT, syntax_tree

DATA = ROOT / "tests" / "tools" / "wire_dump" / "data"

PLACES = ("casty", "conformance", "tools", "spec")
OUR_OWN = {
    "conformance/harness/process_reaper.py": "writes nothing",
    "conformance/harness/node/fork_loop.py": "runs in the Python of the node, which may lack this project",
    "conformance/store/init.py": "only the suite reads its output",
    "conformance/store/seccomp.py": "writes nothing, and imports nothing of this project",
    "conformance/fake_nodes.py": "its nodes break the rules on purpose",
    "casty/__main__.py": "calls casty.cli.main",
    "casty/cli/supervisor.py": "only its parent reads its output",
    "casty/docs/examples/chat.py": "is a program of a user",
    "casty/docs/examples/shop_copy.py": "is a program of a user",
    "tools/stress/hosts/scripts.py": "is a program of a user",
    "tools/stress/upgrade/process.py": "runs on other versions of Casty, so it uses only the public API",
    "conformance/minimal/node.py": "uses nothing of this project",
    "conformance/minimal/disk.py": "uses nothing of this project",
    "conformance/minimal/peers.py": "uses nothing of this project",
}
"""The programs that are exempt from using the console module, each with the reason."""

CASTY = [sys.executable, "-m", "casty"]
CONFORMANCE = [sys.executable, "-m", "conformance"]
DUMP = [sys.executable, str(ROOT / "tools" / "wire-dump")]

SHOW = [*DUMP, str(DATA / "trace.jsonl"), "-d", "4", "-c", "40"]

BARE = {"LANG": "C", "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


def ran(
    command: Sequence[str | bytes],
    environment: dict[str, str] | None = None,
    *,
    given: bytes = b"",
    around: str = "",
) -> subprocess.CompletedProcess[bytes]:
    """Run a command in a UTF-8 locale, unless `environment` overrides it, and capture its output.

    `stdin` is its input. `shell` is an optional Bash script that wraps the command, such as `"$@" | head`.
    """
    clean = {name: value for name, value in os.environ.items() if not name.startswith(("LC_", "PYTHONIO"))}
    words = ["bash", "-c", around, "bash", *command] if around else command
    return subprocess.run(
        words,
        input=given,
        capture_output=True,
        cwd=ROOT,
        env=clean | {"LC_ALL": "C.UTF-8", "NO_COLOR": "1"} | (environment or {}),
        check=False,
        timeout=200,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "encoding"),
    [([*CASTY, "demo", "--help"], "ascii"), ([*CONFORMANCE, "explain", "F-01"], "ascii"), (SHOW, "cp437")],
    ids=["casty", "conformance", "wire-dump"],
)
def test_a_terminal_shows_equivalents_of_the_characters_that_it_lacks(
    command: list[str], encoding: str
) -> None:
    """Output falls back to plain equivalents in the ASCII-only C locale and in Windows code pages."""
    full, narrow = ran(command), ran(command, BARE | {"PYTHONIOENCODING": f"{encoding}:strict"})
    assert (full.returncode, narrow.returncode, narrow.stderr) == (0, 0, b"")
    assert narrow.stdout == full.stdout.decode().encode(encoding, "casty.plain") != b""


@pytest.mark.slow
def test_json_is_equal_in_every_encoding() -> None:
    """JSON is read by programs, so unencodable characters are escaped rather than approximated."""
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
    assert found == [found[0]] * 3
    assert (found[0]["name"], found[0]["payload"]) == ("é→☃", {"text": "é→𝄞"})
    again = ran([*DUMP, "encode", "-"], BARE, given=json.dumps(found[0], ensure_ascii=False).encode())
    assert again.stdout == encoded.stdout


def test_json_from_standard_input_is_utf_8() -> None:
    """Input that is not UTF-8 is rejected with the first invalid byte and its position."""
    told = ran([*DUMP, "encode", "-"], given=b'\n{"type": "\xff"}\n')
    assert told.returncode == 64
    assert told.stderr == b"wire-dump: line 2: expected UTF-8, got byte ff in column 11\n"


@pytest.mark.extended
def test_arguments_are_utf_8_in_every_locale(tmp_path: Path) -> None:
    """A filter with non-ASCII text matches the same frame in the UTF-8 and C locales."""
    frame = '{"type": "ACTOR_MSG", "name": "a", "payload": {"text": "é→"}}'
    (tmp_path / "said").write_bytes(bytes.fromhex(ran([*DUMP, "encode", frame]).stdout.decode()))
    for environment in ({}, BARE):
        command = [*DUMP, str(tmp_path / "said"), "--input", "raw", "-f", 'message.text == "é→"', "-o", "hex"]
        assert len(ran(command, environment).stdout.splitlines()) == 1


@pytest.mark.slow
def test_a_file_may_have_any_name(tmp_path: Path) -> None:
    """A file whose name is not valid UTF-8 can be read, written and named in an error message."""
    folder = os.fsencode(tmp_path)
    capture, picture, page = (folder + name for name in (b"/\xff\xfe.pcap", b"/\xff.svg", b"/\xff.html"))
    Path(os.fsdecode(capture)).write_bytes((DATA / "cluster.pcap").read_bytes())
    for path, environment in ((picture, BARE), (page, {})):
        drawn = ran([*DUMP, "graph", capture, "-o", path, "--title", b"\xff \xe2\x86\x92"], environment)
        assert (drawn.returncode, drawn.stderr) == (0, b"")
        assert "\\xff →" in Path(os.fsdecode(path)).read_text(encoding="utf-8")
    commands: list[tuple[list[str | bytes], int]] = [
        ([*DUMP, b"\xff\xfe"], 66),
        ([*CONFORMANCE, "compare", b"\xff\xfe"], 64),
        ([*CONFORMANCE, "run", "--", b"./\xff\xfe"], 64),
        ([*CASTY, "node", "--config", b"\xff\xfe"], 64),
        ([*CASTY, "node", "--persistence-dir", b"/dev/null/\xff\xfe"], 64),
    ]
    for command, status in commands:
        told = ran(command, BARE)
        assert (told.returncode, b"Traceback" in told.stderr) == (status, False), told
        assert told.stdout == b"" and told.stderr.isascii()


@pytest.mark.slow
def test_streams_may_be_closed_full_or_without_a_reader() -> None:
    """A program exits quietly if its output is closed or unread, and with status 74 if the device is full."""
    for around in ('"$@" >&-', '"$@" >&- 2>&- <&-', '"$@" 2> >(true)', 'set -o pipefail; "$@" | true'):
        told = ran(SHOW, around=around)
        assert (told.returncode, told.stderr) == (0, b""), around
    full = ran(SHOW, around='"$@" >/dev/full')
    assert full.returncode == 74
    assert full.stderr == b"standard output cannot be written: No space left on device\n"


@pytest.mark.extended
def test_errors_go_only_to_standard_error() -> None:
    """If standard error is closed, the error message is lost but the exit status is unchanged."""
    for closed in ("2>&-", "2> >(true)", ">&- 2>&-"):
        told = ran([*DUMP, "no such file"], around=f'"$@" {closed}')
        assert (told.returncode, told.stdout) == (66, b"")
    told = ran([*CASTY, "node", "--port", "x"], around='"$@" >&- 2>&-')
    assert (told.returncode, told.stdout) == (64, b"")


@pytest.mark.extended
def test_a_node_without_a_reader_of_its_log_ends_normally() -> None:
    """A node exits with status 0 even if an output stream is closed or is a pipe that nobody reads."""
    for closed in ("2> >(true)", "2>&-", ">&-"):
        command = [*CASTY, "node", "--expected-cluster-size", "1", "--log-level", "debug"]
        told = ran(command, {"CASTY_EXIT_ON_EOF": "1"}, around=f'"$@" {closed}')
        assert told.returncode == 0, told


@pytest.mark.extended
def test_text_files_and_pipes_have_an_explicit_encoding() -> None:
    """The default encoding depends on the locale, which other tests would miss because they run in UTF-8."""
    wrong: list[str] = []
    opened_as_text = re.compile(r"(?:^|\.)(?:open|fdopen)\((?:.*, )?['\"](?:r|w|a|x|r\+|w\+)['\"]")
    telling = re.compile(r"(?:read_text|write_text|open)\(|\btext=")
    paths = source_files()
    assert len(paths) > 100
    for path in paths:
        tree = syntax_tree(path) if telling.search(path.read_text(encoding="utf-8")) else ast.Module([], [])
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            name = getattr(call.func, "attr", getattr(call.func, "id", ""))
            given = {
                word.arg: ast.unparse(word.value) for word in call.keywords if word.arg in ("encoding", "text")
            }
            is_text = name in ("read_text", "write_text") or (
                name in ("open", "fdopen")
                and isinstance(call.func, ast.Name | ast.Attribute)
                and opened_as_text.search(ast.unparse(call))
            )
            if (is_text and "encoding" not in given) or given.get("text") == "True":
                wrong.append(f"{path}:{call.lineno}: {ast.unparse(call)}")
    assert wrong == []


def source_files() -> list[Path]:
    return sorted(path for place in PLACES for path in (ROOT / place).rglob("*.py"))


@pytest.mark.extended
def test_each_of_our_characters_has_an_ascii_equivalent() -> None:
    """Every non-ASCII character in a string literal has an entry in `PLAIN`, unless it is sample user data."""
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
    """The `main` of every script, runnable module and installed command is decorated with `@program`."""
    scripts: dict[str, str] = {}
    for project in (ROOT, ROOT / "conformance"):
        scripts |= tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))["project"]["scripts"]
    installed = [place.partition(":")[0].replace(".", "/") for place in scripts.values()]
    is_main = '__name__ == "__main__"'
    started = {path for path in source_files() if is_main in path.read_text(encoding="utf-8")}
    started |= {path for path in source_files() if any(str(path).endswith(f"/{name}.py") for name in installed)}
    programs = {path for path in started if str(path.relative_to(ROOT)) not in OUR_OWN}
    assert ROOT / "conformance" / "cli.py" in programs
    for path in programs:
        mains = [
            node for node in syntax_tree(path).body if isinstance(node, ast.FunctionDef) and node.name == "main"
        ]
        assert [ast.unparse(mark) for main in mains for mark in main.decorator_list] == ["program"], path

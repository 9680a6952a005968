"""Tests of the minimal example node: a few conformance cases, and its imports."""

import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import conformance
from tests.conformance.nodes import case_runner

FOLDER = Path(conformance.__file__).parent / "minimal"
MODULES = {path.stem: path.read_text() for path in FOLDER.glob("*.py")}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], str]:
    return case_runner([sys.executable, str(FOLDER / "node.py")], tmp_path_factory.mktemp("minimal"))


def patched_runner(folder: Path, *patches: tuple[str, str, str]) -> Callable[[str], str]:
    """Return a case runner for a copy of the node. Each patch is a module, a text in it and its replacement."""
    modules = dict(MODULES)
    for name, old, new in patches:
        assert modules[name].count(old) == 1
        modules[name] = modules[name].replace(old, new)
    for name, code in modules.items():
        (folder / f"{name}.py").write_text(code)
    return case_runner([sys.executable, str(folder / "node.py")], folder)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("id", ["F-01", "F-13", "D-10", "E-02", "E-06", "R-06", "R-22", "R-51", "P-03", "K-06"])
def test_node_passes_the_required_cases(run: Callable[[str], str], id: str) -> None:
    assert run(id) == "PASS"


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("is_declared", [False, True])
def test_extension_values_are_required_only_if_declared(is_declared: bool, tmp_path: Path) -> None:
    """A copy of the node that knows no extension code at all, like a node in a language without these types."""
    patches = [
        ("values", "is_valid = has_valid_form(code, body)", "pass"),
        ("values", "NESTED: Final = {", "NESTED: Final = set() and {"),
        ("node", ', "extensions"]', ', "extensions"]' if is_declared else "]"),
    ]
    run = patched_runner(tmp_path, *patches)

    for id in ("F-19", "K-22", "M-40", "T-01"):
        excused = "SKIP" if id == "M-40" else "PASS"
        assert run(id).startswith("FAIL" if is_declared else excused), id
    if not is_declared:
        assert [run(id) for id in ("F-01", "F-15", "M-10")] == ["PASS"] * 3


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("strace")
def test_unsynced_entry_is_reported_as_a_lost_entry(tmp_path: Path) -> None:
    """Without its entry, the node is right to vote for an empty log, so that must not count as a torn vote."""
    run = patched_runner(
        tmp_path, ("disk", "os.fsync(self.file)", '"entries" in changes or os.fsync(self.file)')
    )
    assert re.match(r"FAIL .*n1 to keep the entry \(1, 1\)", run("P-77"))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.needs("proc")
def test_half_closed_connection_may_linger(tmp_path: Path) -> None:
    """This copy of the node releases a socket only when its timer aborts the connection, a second later."""
    half_close = """try:
            self.writer.write_eof()
        except OSError:
            pass
        self.writer.is_closing = lambda: True"""
    assert patched_runner(tmp_path, ("wire", "self.writer.close()", half_close))("F-11") == "PASS"


def test_minimal_node_depends_only_on_msgpack() -> None:
    """Readers copy the minimal node's folder, and run it without the library or the suite."""
    imported = {
        name for text in MODULES.values() for name in re.findall(r"^ *(?:from|import) (\w+)", text, re.M)
    }
    assert imported - set(sys.stdlib_module_names) - set(MODULES) == {"msgpack"}

"""Tests of the minimal example node: a few conformance cases, and its imports."""

from __future__ import annotations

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
    modules = dict(MODULES)
    for name, old, new in patches:
        assert modules[name].count(old) == 1
        modules[name] = modules[name].replace(old, new)
    for name, code in modules.items():
        (tmp_path / f"{name}.py").write_text(code)
    run = case_runner([sys.executable, str(tmp_path / "node.py")], tmp_path)

    for id in ("F-19", "K-22", "M-40", "T-01"):
        excused = "SKIP" if id == "M-40" else "PASS"
        assert run(id).startswith("FAIL" if is_declared else excused), id
    if not is_declared:
        assert [run(id) for id in ("F-01", "F-15", "M-10")] == ["PASS"] * 3


def test_minimal_node_depends_only_on_msgpack() -> None:
    """Readers copy the minimal node's folder, and run it without the library or the suite."""
    imported = {
        name for text in MODULES.values() for name in re.findall(r"^ *(?:from|import) (\w+)", text, re.M)
    }
    assert imported - set(sys.stdlib_module_names) - set(MODULES) == {"msgpack"}

"""The conformance suite never imports the library, and its lower layers never import pytest."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from conformance._rules import RULES, Rule
from tests.support import ROOT, for_each, syntax_tree

SUITE = sorted([*(ROOT / "conformance").rglob("*.py"), *(ROOT / "tools" / "wire_dump").rglob("*.py")])
WITHOUT_PYTEST = ("wire", "trace", "proxy", "history", "wire_dump")


def imported(path: Path) -> set[str]:
    """Return the top-level packages that a module imports anywhere, including through dynamic imports."""
    names = set[str]()
    for node in ast.walk(syntax_tree(path)):
        match node:
            case ast.Import(names=aliases):
                names |= {alias.name for alias in aliases}
            case ast.ImportFrom(module=str(module), level=0):
                names.add(module)
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if "import" in ast.unparse(node.func):
                names.add(name)
            case _:
                pass
    return {name.partition(".")[0] for name in names}


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT))


@pytest.mark.slow
@for_each("path", SUITE, ids=name_of)
def test_nothing_of_the_library_is_imported(path: Path) -> None:
    """Only the adapters that put Casty itself under test may import it."""
    adapters_of_casty = ("conformance/adapters/casty.py", "conformance/adapters/libraries/casty_core.py")
    assert "casty" not in imported(path) or name_of(path) in adapters_of_casty


@pytest.mark.extended
@for_each("path", [p for p in SUITE if set(p.parts) & set(WITHOUT_PYTEST)], ids=name_of)
def test_wire_dump_dependencies_do_not_import_pytest(path: Path) -> None:
    assert not imported(path) & {"pytest", "_pytest", "xdist", "hypothesis"}


@for_each("path", [p for p in SUITE if "wire" in p.parts], ids=name_of)
def test_the_codec_needs_the_standard_library_only(path: Path) -> None:
    assert imported(path) <= {*sys.stdlib_module_names, "conformance"}


def test_import_scanner_finds_known_imports() -> None:
    """The scanner that enforces import restrictions detects real imports, so those checks cannot pass
    vacuously.
    """
    assert imported(ROOT / "tests" / "wire" / "vectors.py")
    assert "casty" in {name for path in (ROOT / "tests" / "wire").glob("*.py") for name in imported(path)}
    assert "pytest" in imported(ROOT / "tests" / "support" / "__init__.py")


def test_the_codec_loads_without_the_library() -> None:
    """The suite's codec does not import Casty, msgpack or pytest, even indirectly."""
    code = (
        "import conformance.wire.describe, sys; print(sorted({'casty', 'msgpack', 'pytest'} & {*sys.modules}))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=ROOT)
    assert done.stdout == "[]\n"


@pytest.mark.extended
def test_wire_dump_needs_the_standard_library_only() -> None:
    """`tools/wire-dump` runs from a bare checkout, although the suite needs psutil and Jinja."""
    commands = [f"wire_dump.commands.{path.stem}" for path in ROOT.glob("tools/wire_dump/commands/[a-z]*.py")]
    code = f"import sys; sys.path.append('tools'); import wire_dump.cli, {', '.join(commands)}"
    subprocess.run([sys.executable, "-S", "-c", code], check=True, cwd=ROOT)


@pytest.mark.extended
@for_each("rule", RULES.values(), ids=lambda rule: rule.id)
def test_rule_gives_its_location_in_the_specification(rule: Rule) -> None:
    """A location such as `spec/raft.md#vote-3` leads to a heading that is followed by the rule's text."""
    page, _, anchor = rule.place.partition("#")
    assert anchor == rule.id.lower()
    assert rule.level in ("MUST", "SHOULD")
    prose = (ROOT / page).read_text()
    below = re.search(rf"^### {re.escape(rule.id)}\n\n(.*?)\n\n(.*?)$", prose, re.MULTILINE)
    assert below is not None
    shows_source = rule.source and not page.endswith("leader.md")
    assert below.groups() == (f"{rule.level} · {rule.source}" if shows_source else rule.level, rule.text)
    clauses = "".join(f"{number}. {clause}\n" for number, clause in enumerate(rule.clauses, 1))
    assert prose[below.end() :].startswith(f"\n\n{clauses}")

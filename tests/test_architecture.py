"""The structure as a failing test: layers, no import cycles, pure modules that stay pure, and their size."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

import casty
from tests.support import syntax_tree

ROOT = Path(__file__).parent.parent
LINES_MAX = 600
FUNCTION_LINES_MAX = 60
"""Without the signature."""
SOURCES = [
    path for top in ("casty", "conformance", "spec", "tools") for path in sorted((ROOT / top).rglob("*.py"))
]

# From the bottom up. A module imports from its own layer or a lower one. A name stands for the module, or for
# everything in a package that is not named by itself.
LAYERS = (
    {
        "casty.errors",
        "casty.runtime.arguments",
        "casty.runtime.platform",
        "casty.runtime.descriptors",
        "casty.runtime.containers",
    },
    {"casty.raft"},
    {"casty.wire", "casty.storage"},
    {"casty.actor", "casty.dead_letters", "casty.mailbox", "casty.runtime", "casty.supervision"},
    {"casty.system"},
    {"casty.replication"},
    {"casty.cluster"},
    {"casty"},
    {"casty.cli", "casty.__main__"},
    {"casty.testing"},
    {"casty.pytest_plugin"},
    {"conformance"},
    {"wire_dump"},
)

UPWARDS = {
    (
        "casty.system",
        "casty.cluster.system",
    ): "`ActorSystem.distributed()` is the front door of what is built on it",
}
CYCLES = {
    frozenset({"casty.system", "casty.cluster.mixins", "casty.cluster.system"}): "the first of UPWARDS",
}

PURE = (
    "casty.runtime.arguments",
    "casty.raft",
    "casty.wire",
    "casty.replication.requests",
    "casty.replication.sessions",
    "casty.storage.records",
    "casty.storage.record_codec",
    "casty.storage.replayed_state",
    "casty.cluster.address",
    "casty.cluster.address_book",
    "casty.cluster.open_requests",
    "casty.cluster.repeats",
    "casty.cluster.skips",
    "casty.cluster.snapshot_schedule",
    "casty.cli.kv",
)
IMPURE = {"asyncio", "socket", "time", "os", "threading", "uuid", "logging", "pathlib", "subprocess", "random"}
VALUE_TYPES = {("casty.wire.extensions", "uuid")}
"""uuid is also a kind of value that can be sent."""


class Import(NamedTuple):
    by: str
    of: str
    typing_only: bool


def _modules() -> dict[str, Path]:
    """The file of every module of the library, the suite and the tools, by its dotted name."""
    found = {}
    for base, package in ((ROOT, "casty"), (ROOT, "conformance"), (ROOT / "tools", "wire_dump")):
        for path in sorted((base / package).rglob("*.py")):
            name = ".".join(path.relative_to(base).with_suffix("").parts)
            found[name.removesuffix(".__init__")] = path
    return found


MODULES = _modules()


def _tree(module: str) -> ast.Module:
    return syntax_tree(MODULES[module])


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    """All statements below the node. What is in expressions, most of a tree, takes long to visit."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.expr):
            yield child
            yield from _statements(child)


@cache
def _imports(name: str) -> list[Import]:
    """Every import of the module, wherever in it."""
    statements = list(_statements(_tree(name)))
    hidden: set[ast.AST] = set()
    for node in statements:
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
            hidden |= {inner for statement in node.body for inner in (statement, *_statements(statement))}
    found: list[Import] = []
    for node in statements:
        if isinstance(node, ast.Import):
            found += [Import(name, alias.name, node in hidden) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{name} imports relatively in line {node.lineno}"
            source = node.module or ""
            names = [f"{source}.{alias.name}" for alias in node.names]
            modules = [each if each in MODULES else source for each in names]
            found += [Import(name, of, node in hidden) for of in dict.fromkeys(modules)]
    return found


def _layer(module: str) -> int:
    parts = module.split(".")
    for length in range(len(parts), 0, -1):
        for number, layer in enumerate(LAYERS):
            if ".".join(parts[:length]) in layer:
                return number
    raise AssertionError(f"{module} has no layer: give it one in LAYERS")


def test_imports_point_to_lower_layers() -> None:
    """spec/architecture.md, Layout."""
    upwards = [
        f"{name} imports {found.of}, which is above it"
        for name in MODULES
        for found in _imports(name)
        if found.of in MODULES and not found.typing_only and (name, found.of) not in UPWARDS
        if _layer(found.of) > _layer(name)
    ]
    assert upwards == []


def test_there_are_no_import_cycles() -> None:
    """Imports for type checkers count, too. Every module can be read before those that use it."""
    edges = {name: {found.of for found in _imports(name) if found.of in MODULES} - {name} for name in MODULES}
    reachable = {name: _reachable(name, edges) for name in MODULES}
    cycles = {
        frozenset(other for other in reachable[name] if name in reachable[other])
        for name in MODULES
        if name in reachable[name]
    }
    assert cycles == set(CYCLES)


def _reachable(start: str, edges: dict[str, set[str]]) -> set[str]:
    found: set[str] = set()
    todo = list(edges[start])
    while todo:
        name = todo.pop()
        if name not in found:
            found.add(name)
            todo += edges[name]
    return found


def test_the_pure_packages_know_only_values_of_each_other() -> None:
    """casty/raft knows no other package; casty/wire and casty/storage know the values of casty/raft.

    casty/storage also replays the log as the core keeps it.
    """
    values = {"casty.raft.types", "casty.raft.messages", "casty.raft.configuration"}
    for name in MODULES:
        package = ".".join(name.split(".")[:2])
        allowed = {
            "casty.raft": LAYERS[0] - {"casty.runtime.platform"},
            "casty.wire": {"casty.errors"} | values,
            "casty.storage": LAYERS[0] | values | {"casty.raft.log"},
        }.get(package)
        if allowed is None:
            continue
        for found in _imports(name):
            is_own = found.of.startswith(f"{package}.") or found.of == package
            assert is_own or found.of not in MODULES or found.of in allowed, f"{name} imports {found.of}"


@pytest.mark.parametrize("pure", PURE)
def test_pure_modules_use_no_clock_no_random_numbers_and_no_disk(pure: str) -> None:
    """spec/architecture.md: so that one seed replays one cluster."""
    modules = [name for name in MODULES if name == pure or name.startswith(f"{pure}.")]
    assert modules
    for name in modules:
        for found in _imports(name):
            root = found.of.split(".")[0]
            if not found.typing_only and (name, root) not in VALUE_TYPES:
                assert root not in IMPURE, f"{name} imports {found.of}"


def _mixins() -> list[ast.ClassDef]:
    classes = [node for node in _tree("casty.cluster.mixins").body if isinstance(node, ast.ClassDef)]
    return [node for node in classes if node.name.endswith("Mixin")]


def test_the_mixins_are_an_interface_without_state() -> None:
    """spec/architecture.md: `Connections`, `RemoteMessaging` and `RaftHost` own the state of a node."""
    assert len(_mixins()) == 7
    for mixin in _mixins():
        for node in ast.walk(mixin):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store | ast.Del):
                assert ast.unparse(node.value) != "self", f"{mixin.name} sets self.{node.attr}"


def test_no_module_is_long() -> None:
    """CONTRIBUTING.md: beyond this, there is a noun hiding in it."""
    lengths = {str(path.relative_to(ROOT)): len(path.read_text().splitlines()) for path in SOURCES}
    assert {name: lines for name, lines in lengths.items() if lines > LINES_MAX} == {}


def test_no_function_is_long() -> None:
    """CONTRIBUTING.md: beyond this, it does more than one thing."""
    long: list[str] = []
    for path in SOURCES:
        for node in _statements(syntax_tree(path)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                lines = (node.end_lineno or 0) - node.body[0].lineno + 1
                if lines > FUNCTION_LINES_MAX:
                    long.append(f"{path.relative_to(ROOT)}:{node.lineno}: {node.name} has {lines} lines")
    assert long == []


def test_each_module_says_what_question_it_answers() -> None:
    """CONTRIBUTING.md, Style: its first sentence does."""
    assert [name for name in MODULES if not ast.get_docstring(_tree(name))] == []


def _public(name: str) -> list[tuple[str, ast.AST]]:
    """What `casty` exports from this module, with its public methods."""
    exported = {
        alias.name
        for node in _tree("casty").body
        if isinstance(node, ast.ImportFrom) and node.module == name
        for alias in node.names
    }
    found: list[tuple[str, ast.AST]] = []
    for node in _tree(name).body:
        if isinstance(node, ast.ClassDef) and node.name in exported:
            found.append((node.name, node))
            functions = [part for part in node.body if isinstance(part, ast.FunctionDef | ast.AsyncFunctionDef)]
            public = [function for function in functions if not function.name.startswith("_")]
            found += [(f"{node.name}.{function.name}", function) for function in public]
    return found


SPEAK_FOR_THEMSELVES = {
    "ActorRef.name",
    "Context.self_ref",
    "Context.system",
}


def test_every_public_name_has_a_docstring() -> None:
    """CONTRIBUTING.md, Style: its first line says what the caller gets."""
    silent = []
    for module in MODULES:
        names = _public(module)
        for place, (name, node) in enumerate(names):
            assert isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
            is_overload = any(ast.unparse(mark) == "overload" for mark in node.decorator_list)
            is_overridden = module == "casty.cluster.system" and place > 0 and node.name in _inherited()
            if not (ast.get_docstring(node) or is_overload or is_overridden or name in SPEAK_FOR_THEMSELVES):
                silent.append(f"{module}: {name}")
    assert silent == []


def _inherited() -> set[str]:
    return {
        node.name
        for mixin in _mixins()
        for node in mixin.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }


def test_all_that_is_exported_is_named() -> None:
    """`from casty import *`, the documentation and what type checkers see agree."""
    tree = _tree("casty")
    inside = [
        node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom) and "casty" in str(node.module)
    ]
    imported = {alias.name for node in inside for alias in node.names}
    listed = next(
        ast.literal_eval(node.value)
        for node in tree.body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__"
    )
    assert set(listed) == imported
    for node in inside:
        assert all(getattr(casty, name.name).__module__ == node.module for name in node.names), node.module
    assert set(listed) <= set(dir(casty))
    with pytest.raises(AttributeError, match="module 'casty' has no attribute 'importlib2'"):
        casty.importlib2  # type: ignore[attr-defined]  # noqa: B018
    assert all(first.lower() != second.lower() for first, second in pairwise(sorted(listed)))

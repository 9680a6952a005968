"""The structure as a failing test: layers, no import cycles, and pure modules that stay pure."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import FunctionType
from typing import NamedTuple, TypeAliasType

import pytest

import casty
import casty.events
import casty.testing
import casty.types
from tests.support import ROOT, syntax_tree

# From the bottom up. A name stands for a module, or for all modules in a folder that are not named themselves.
# It imports only from itself and from lower layers. So two names of one layer do not know each other.
LAYERS = (
    {"casty.errors", "casty.events"},
    {"casty.base"},
    {"casty.raft"},
    {"casty.storage", "casty.values"},
    {"casty.wire"},
    {"casty.actor"},
    {"casty.dead_letters"},
    {"casty.runtime"},
    {"casty.system"},
    {"casty.network"},
    {"casty.remote"},
    {"casty.log"},
    {"casty.replicated"},
    {"casty.cluster"},
    {"casty.monitoring"},
    {"casty.client", "casty.metrics"},
    {"casty.types"},
    {"casty"},
    {"casty.otel"},
    {"casty.cli.exit_status", "casty.cli.console", "casty.cli.supervisor"},
    {"casty.cli.child", "casty.cli.node"},
    {"casty.cli.arguments"},
    {"casty.cli.admin", "casty.cli.dev"},
    {"casty.cli.demo"},
    {"casty.cli"},
    {"casty.__main__", "casty.testing.sim"},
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
    ("casty.cluster.system", "casty.monitoring.http"): "`serve_http()` is the front door of the monitoring",
}
CYCLES = {
    frozenset({"casty.system", "casty.cluster.mixins", "casty.cluster.system"}): "the first of UPWARDS",
}

PURE_PACKAGES = ("casty.raft", "casty.values", "casty.wire")
"""Their modules are pure, and so is each one that says "Pure." in its first paragraph."""
IMPURE = {"asyncio", "socket", "time", "os", "threading", "uuid", "logging", "pathlib", "subprocess", "random"}
VALUE_TYPES = {("casty.values.extensions", "uuid")}
"""uuid is also a kind of value that can be sent."""


_METHODS = (FunctionType, property, classmethod, staticmethod)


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


def _part(module: str) -> tuple[int, str]:
    """The layer of the module, and the name in `LAYERS` that stands for it."""
    words = module.split(".")
    for length in range(len(words), 0, -1):
        for number, layer in enumerate(LAYERS):
            if (name := ".".join(words[:length])) in layer:
                return number, name
    raise AssertionError(f"{module} has no layer: give it one in LAYERS")


@pytest.mark.extended
def test_imports_point_to_lower_layers() -> None:
    """architecture.md, Layout."""
    edges = {(name, found.of) for name in MODULES for found in _imports(name) if found.of in MODULES}
    upwards = {(by, of) for by, of in edges if _part(of) != _part(by) and _part(of)[0] >= _part(by)[0]}
    assert upwards == set(UPWARDS)


def test_the_library_and_the_suite_import_nothing_else_of_the_project() -> None:
    """Each works without the other, and without `tools/`, `spec/` and `tests/`."""
    project = {"casty", "conformance", "spec", "tests", "tools"}
    project |= {path.stem for path in (ROOT / "tools").iterdir()}
    edges = {(name, found.of.partition(".")[0]) for name in MODULES for found in _imports(name)}
    foreign = {(by, of) for by, of in edges if of in project and of != by.partition(".")[0]}
    of_wire_dump = {(by, of) for by, of in foreign if by.startswith("wire_dump.") and of == "conformance"}
    assert foreign - of_wire_dump == {("conformance.adapters.casty", "casty")}  # it is under test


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
    base = {name for name in MODULES if name.startswith("casty.base")}
    values = {"casty.raft.types", "casty.raft.messages", "casty.raft.configuration"}
    of_values = {"casty.errors", "casty.base.text", "casty.base.node_ids", "casty.base._protocol"}
    for name in MODULES:
        package = ".".join(name.split(".")[:2])
        allowed = {
            "casty.raft": {"casty.errors", "casty.base.arguments", "casty.base.containers"},
            "casty.values": of_values,
            "casty.wire": of_values | values | {name for name in MODULES if name.startswith("casty.values")},
            "casty.storage": {"casty.errors", "casty.raft.log"} | base | values,
        }.get(package)
        if allowed is None:
            continue
        for found in _imports(name):
            is_own = found.of.startswith(f"{package}.") or found.of == package
            assert is_own or found.of not in MODULES or found.of in allowed, f"{name} imports {found.of}"


def _is_pure(module: str) -> bool:
    first_paragraph = (ast.get_docstring(_tree(module)) or "").partition("\n\n")[0]
    return module.startswith(PURE_PACKAGES) or "Pure." in first_paragraph.split()


def test_pure_modules_use_no_clock_no_random_numbers_and_no_disk() -> None:
    """architecture.md: so that one seed replays one cluster."""
    modules = list(filter(_is_pure, MODULES))
    assert {"casty.raft.node", "casty.log.entries", "casty.replicated.store.state_machine"} <= set(modules)
    for name in modules:
        for found in _imports(name):
            root = found.of.split(".")[0]
            if not found.typing_only and (name, root) not in VALUE_TYPES:
                assert root not in IMPURE, f"{name} imports {found.of}"


def _words(name: str) -> set[str]:
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def test_the_log_names_nothing_that_is_built_on_it() -> None:
    """architecture.md: it knows batches and a store. It uses ordinary actors only to reach the leader."""
    above = {
        "replica",
        "replicated",
        "replicas",
        "lease",
        "leases",
        "session",
        "sessions",
        "singleton",
        "outbox",
        "transaction",
    }
    fields = ("id", "attr", "name", "arg")
    for module in (name for name in MODULES if name.startswith("casty.log.")):
        names = {getattr(node, field, None) for node in ast.walk(_tree(module)) for field in fields}
        assert [name for name in names if isinstance(name, str) and _words(name) & above] == [], module


PARTS = tuple(f"casty.{folder}." for folder in ("log", "replicated", "cluster", "remote", "client"))
RECORDS = {
    "connection": "what is known about a peer",
    "frame": "how far the requests of a frame are",
    "table": "the rows of an actor",
    "totals": "the metrics of a class",
    "writes": "the changes of a transaction",
}
"""The names of values that have no behaviour of a part, and that several modules fill."""


def _own_attributes(module: str) -> set[str]:
    """Those of the module's classes."""
    found: set[str] = set()
    for node in ast.walk(_tree(module)):
        match node:
            case ast.Attribute(ast.Name("self"), attribute, ast.Store()):
                found.add(attribute)
            case ast.ClassDef(body=body):
                found |= {ast.unparse(field.target) for field in body if isinstance(field, ast.AnnAssign)}
            case _:
                pass
    return found


@pytest.mark.extended
def test_no_part_assigns_to_an_attribute_of_another() -> None:
    """CONTRIBUTING.md, Style: it calls a method, or subscribes. A module may fill its own records."""
    found: list[str] = []
    for module in (name for name in MODULES if name.startswith(PARTS)):
        own = _own_attributes(module) | {"__cause__"}
        for node in ast.walk(_tree(module)):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr not in own:
                owner = ast.unparse(node.value).rpartition(".")[2].lstrip("_")
                if owner not in RECORDS:
                    found.append(f"{module}:{node.lineno}: {ast.unparse(node)}")
    assert found == []


def _mixins() -> list[ast.ClassDef]:
    classes = [node for node in _tree("casty.cluster.mixins").body if isinstance(node, ast.ClassDef)]
    return [node for node in classes if node.name.endswith("Mixin")]


def test_the_mixins_are_an_interface_without_state() -> None:
    """architecture.md: the parts own the state of a node."""
    assert len(_mixins()) == 7
    for mixin in _mixins():
        for node in ast.walk(mixin):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store | ast.Del):
                assert ast.unparse(node.value) != "self", f"{mixin.name} sets self.{node.attr}"


def test_each_module_says_what_question_it_answers() -> None:
    """CONTRIBUTING.md, Style: its first sentence does."""
    assert [name for name in MODULES if not ast.get_docstring(_tree(name))] == []


def _public() -> Iterator[tuple[str, object]]:
    """Each exported class and function, and the public methods and properties that the library gives them."""
    for package in (casty, casty.events, casty.types, casty.testing):
        for name in package.__all__:
            exported = getattr(package, name)
            if not isinstance(exported, TypeAliasType):  # it cannot have a docstring
                yield name, exported
            for cls in getattr(exported, "__mro__", ()):
                if cls.__module__.startswith("casty."):
                    for attribute, value in vars(cls).items():
                        if not attribute.startswith("_") and isinstance(value, _METHODS):
                            yield f"{name}.{attribute}", getattr(exported, attribute)


def test_every_public_name_has_a_docstring() -> None:
    """CONTRIBUTING.md, Style: its first line says what the caller gets. A method may inherit it."""
    public = dict(_public())
    assert {"Actor", "ActorRef.ask", "DistributedActorSystem.is_leader", "run"} <= public.keys()

    def docstring(name: str, value: object) -> str | None:
        text = value.__doc__ if isinstance(value, type) else inspect.getdoc(value)
        return None if text is None or text.startswith(f"{name}(") else text  # what `dataclass` writes

    assert [name for name, value in public.items() if not docstring(name, value)] == []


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

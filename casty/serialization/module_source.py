"""Read what a module imports and which classes it defines, without running the module."""

import ast
import functools
import hashlib
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from typing import Any, Final, NamedTuple

from casty.serialization.introspection import namespace_of

_LAZY_IMPORT: Final = re.compile(rb"lazy[\s\\]+(?:import|from)\b|__lazy_modules__")

_DEFINITIONS: Final = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


class Outline(NamedTuple):
    """What the source of a module says. An import also lists the parent packages and the imported names."""

    imports: frozenset[str] = frozenset()
    """Everything that the module may import outside its functions, lazily or not."""
    lazy_imports: frozenset[str] = frozenset()
    eager_imports: frozenset[str] = frozenset()
    """The imports that are neither lazy nor conditional, and so are complete once the module is loaded."""
    classes: frozenset[str] = frozenset()
    """The qualified names of the classes that may be records, enums or errors. Only running them would tell."""
    digest: bytes = b""
    """A hash of the source."""


class SourceFile(NamedTuple):
    """The source of a module, and the package that its relative imports refer to."""

    text: bytes
    package: str

    def may_import_lazily(self) -> bool:
        """Return False if the module has no lazy import. This is much faster than `outline`."""
        return _are_all_imports_lazy() or _LAZY_IMPORT.search(self.text) is not None

    def outline(self) -> Outline:
        return _outline(self)


def read_source(module: str) -> SourceFile | None:
    """Return the source of a module, loaded or not, or None if it does not exist or has no Python source."""
    try:
        if module in sys.modules:
            names: Any = namespace_of(sys.modules[module])
            return _read(names["__loader__"], names["__file__"], names.get("__package__") or "")
        spec = _find_spec(module)
        if spec is None or spec.origin is None:
            return None
        is_package = spec.submodule_search_locations is not None
        return _read(spec.loader, spec.origin, module if is_package else module.rpartition(".")[0])
    except Exception:  # a program may have any kind of finder or loader
        return None


def exists(module: str) -> bool:
    """Return whether a module that is not loaded could be found."""
    try:
        return _find_spec(module) is not None
    except Exception:
        return False


def _read(loader: Any, path: str, package: str) -> SourceFile | None:
    return SourceFile(loader.get_data(path), package) if path.endswith(".py") else None


def _find_spec(module: str) -> ModuleSpec | None:
    parent, _, tail = module.rpartition(".")
    if not parent or "__path__" in namespace_of(sys.modules.get(parent)):
        return find_spec(module)
    if parent in sys.modules:
        return None
    # `find_spec` would run the parent package.
    package = _find_spec(parent)
    if package is None or package.submodule_search_locations is None:
        return None
    return PathFinder.find_spec(tail, list(package.submodule_search_locations))


def _are_all_imports_lazy() -> bool:
    return hasattr(sys, "get_lazy_imports") and sys.get_lazy_imports() == "all"


@functools.lru_cache(1024)
def _outline(source: SourceFile) -> Outline:
    digest = hashlib.blake2b(source.text).digest()
    try:
        body = ast.parse(source.text).body
    except SyntaxError, ValueError:  # importing the module reports this
        return Outline(digest=digest)
    listed = _listed_as_lazy(body)
    imports: set[str] = set()
    lazy: set[str] = set()
    eager: set[str] = set()
    for statement in _statements(body):
        for module, names in _imports_in(statement, source.package):
            imports |= names
            if getattr(statement, "is_lazy", False) or listed is None or module in listed:
                lazy |= names
            elif statement.col_offset == 0:
                eager |= names
    return Outline(frozenset(imports), frozenset(lazy), frozenset(eager), frozenset(_classes_in(body)), digest)


def _listed_as_lazy(body: list[ast.stmt]) -> frozenset[str] | None:
    """Return the modules in `__lazy_modules__`, or None if any import may be lazy."""
    if _are_all_imports_lazy():
        return None
    listed: frozenset[str] = frozenset()
    for statement in _statements(body):
        match statement:
            case (
                ast.Assign([ast.Name("__lazy_modules__")], value)
                | ast.AnnAssign(ast.Name("__lazy_modules__"), _, ast.expr() as value)
                | ast.AugAssign(ast.Name("__lazy_modules__"), _, value)
            ):
                try:
                    listed |= frozenset(ast.literal_eval(value))
                except ValueError, TypeError:
                    return None
            case _:
                pass
    return listed


def _statements(nodes: Iterable[ast.AST]) -> Iterator[ast.stmt]:
    """Yield the statements of one scope that may run, including those inside `if`, `try` and the like."""
    for node in nodes:
        match node:
            case ast.If(ast.Name("TYPE_CHECKING") | ast.Attribute(_, "TYPE_CHECKING"), _, otherwise):
                yield from _statements(otherwise)
            case ast.stmt():
                yield node
                if not isinstance(node, _DEFINITIONS):
                    yield from _statements(ast.iter_child_nodes(node))
            case ast.ExceptHandler() | ast.match_case():
                yield from _statements(node.body)
            case _:
                pass


def _imports_in(statement: ast.stmt, package: str) -> Iterator[tuple[str, set[str]]]:
    """Yield each module that a statement names, with all the modules that importing it may load."""
    if isinstance(statement, ast.Import):
        for alias in statement.names:
            yield alias.name, with_parents(alias.name)
    elif isinstance(statement, ast.ImportFrom):
        with suppress(ImportError):  # a relative import that leaves its package
            module = resolve_name("." * statement.level + (statement.module or ""), package)
            yield module, with_parents(module) | {f"{module}.{alias.name}" for alias in statement.names}


def with_parents(module: str) -> set[str]:
    """Return the name of a module, and those of the packages that contain it."""
    parts = module.split(".")
    return {".".join(parts[: count + 1]) for count in range(len(parts))}


def _classes_in(body: list[ast.stmt], prefix: str = "") -> Iterator[str]:
    for statement in _statements(body):
        match statement:
            case ast.ClassDef(name):
                if statement.bases or statement.decorator_list:
                    yield prefix + name
                yield from _classes_in(statement.body, f"{prefix}{name}.")
            case ast.Assign([ast.Name(name)], ast.Call(_, [ast.Constant(str(given)), _, *_])) if given == name:
                yield prefix + name  # such as `Color = Enum("Color", "RED GREEN")`
            case _:
                pass

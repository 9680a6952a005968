"""Make a lazy import count as an import, without running its module before a member needs it (VALUE-2).

A *lazy module* is one that the program reaches through a lazy import: the module that the statement names, and
whatever that module imports in turn. A *lazy class* is a class in a lazy module.

Completing all lazy imports at startup would be simpler, but a module that needs a library which only workers
have must never run on a member. `sys.lazy_modules` alone is not enough either. It omits what those modules
import, and forgets an import once it is complete. We therefore read the source of the modules, and complete an
import only when a member's value names one of its classes.
"""

import dataclasses
import functools
import hashlib
import sys
from collections.abc import Callable, Collection, Iterable
from importlib import import_module
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from casty.base.text import shown, text_of
from casty.serialization.declarations import RefusedTypeError, UndeclaredTypeError
from casty.serialization.introspection import namespace_of
from casty.serialization.module_source import Outline, exists, read_source, with_parents
from casty.serialization.wire_names import MAIN, importable_name, package_of, qualname_in, registration_call

type Select = Callable[[Iterable[str]], list[str]]
"""Returns some of the given module names."""

DIGEST_FIELD: Final = "source_digest_"
"""The prefix of the only field of a `LazyClass`."""

_lazy_imports_by_module: Final = WeakKeyDictionary[Any, frozenset[str]]()
"""The cache of `_lazy_imports_of`. A program can have thousands of modules."""


class LazyClass:
    """The base of the placeholders that describe lazy classes in schemas and fingerprints (PEER-16).

    A placeholder is a dataclass whose only field is named after a digest of the class's source. Members with
    equal placeholders have equal classes. No command has that field, so a leader that knows nothing about
    placeholders refuses the command, instead of appending one that might halt a member.
    """

    @staticmethod
    def migrate(stored: object) -> object:
        """Tell the leader that the member may be able to read stored values, whichever fields they have."""
        return stored


@functools.cache
def _placeholder(digest: str) -> type:
    fields = [(DIGEST_FIELD + digest, object)]
    return dataclasses.make_dataclass(LazyClass.__name__, fields, bases=(LazyClass,), module=__name__)


class _Unloaded(NamedTuple):
    """What the program has imported lazily and not loaded, at one moment."""

    key: object
    modules: set[str]
    """The trusted lazy modules."""
    classes: set[str]
    """The wire names of their classes."""
    imported: set[str]
    """The names in all lazy imports, and in the imports of `modules`."""
    by_package: dict[str, set[str]]
    """The cache of `LazyImports._unloaded_in`."""


class LazyImports:
    """Finds the lazy classes of one node or client, and completes their imports.

    Args:
        trusted: Selects the modules that the node trusts now.
        count_trusted: Returns a number that grows whenever the node trusts more.
    """

    def __init__(self, trusted: Select, count_trusted: Callable[[], int]) -> None:
        self._trusted = trusted
        self._count_trusted = count_trusted
        self._outlines: dict[str, Outline] = {}
        self._declared: set[str] = set()
        """Every name that has been seen in a lazy import. Those of attributes look like those of modules."""
        self._failures: dict[str, str] = {}
        """Why importing a module has failed. A second attempt would run its side effects for every message."""
        self._digests: tuple[set[str], dict[str, str]] = set(), {}
        """The lazy modules that `placeholders` last found, and their digests. Each registration asks again."""
        self._unloaded = _Unloaded(None, set(), set(), set(), {})

    def unloaded_classes(self) -> Collection[str]:
        """Return the wire names of the lazy classes whose modules are trusted and not loaded."""
        return self._current().classes

    def has_unloaded_modules(self) -> bool:
        """Return False if every trusted lazy module is loaded."""
        return bool(self._current().modules)

    def hash_unloaded(self) -> bytes:
        """Return bytes that change if the source of a trusted lazy module that is not loaded is edited."""
        return b"".join(self._outline(module).digest for module in sorted(self._current().modules))

    def is_unloaded(self, name: str) -> bool:
        """Return whether a wire name denotes a lazy class, trusted or not, whose module is not loaded."""
        module = name.partition(":")[0]
        if module in sys.modules:
            return False
        if module not in self._current().modules and module not in self._unloaded_in(package_of(name)):
            return False
        outline = self._outline(module)
        if outline.digest:
            return qualname_in(name) in outline.classes
        return exists(module)  # it is compiled, or comes without its source, so it may define any class

    def _current(self) -> _Unloaded:
        # These collections change together with the answer, so their sizes make a cheap cache key.
        key = len(sys.modules), len(_pending_imports()), self._count_trusted()
        if key != self._unloaded.key:
            self._collect(self._trusted(tuple(sys.modules)))
            modules = self._reachable(self._declared, lambda names: _unloaded(self._trusted(names)))
            imported = self._declared.union(*(self._outline(module).imports for module in modules))
            self._unloaded = _Unloaded(key, modules, self._classes_in(modules), imported, {})
        return self._unloaded

    def _unloaded_in(self, package: str) -> Collection[str]:
        """Return the lazy modules of any package that are not loaded. A library may be large, so ask late."""
        current = self._current()
        if package not in current.imported:
            return ()  # peers choose the names, and could fill the cache
        if package not in current.by_package:
            current.by_package[package] = self._reachable(
                current.imported, lambda names: _unloaded(name for name in names if package_of(name) == package)
            )
        return current.by_package[package]

    def _classes_in(self, modules: Iterable[str]) -> set[str]:
        return {f"{module}:{qualname}" for module in modules for qualname in self._outline(module).classes}

    def placeholders(self, loaded: Iterable[str], roots: Iterable[str], trusted: Select) -> dict[str, type]:
        """Return a `LazyClass` for each class that the program reaches only through lazy imports, by wire name.

        Members of one version get the same result, whichever of those imports they have completed.

        Args:
            loaded: The loaded modules.
            roots: The modules that every member has loaded, even if it imports them lazily.
            trusted: Selects the modules that every member trusts.
        """
        modules = set(trusted(loaded))
        self._collect(modules)
        lazy = self._reachable(self._declared, trusted)
        if not self._classes_in(lazy):
            return {}
        # A lazy module usually imports some that the program loads anyway. Those keep their real classes.
        certain = {MAIN, importable_name(MAIN), *roots, *(modules - lazy)}
        certain = certain.union(*map(with_parents, certain))
        pending = list(certain)
        while pending:
            found = (self._outline(pending.pop()).eager_imports & modules) - certain
            certain |= found
            pending += found
        placeholders: dict[str, type] = {}
        if lazy != self._digests[0]:
            self._digests = lazy, {}
        digests = self._digests[1]
        for module in lazy - certain:
            if names := self._classes_in([module]):
                digests[module] = digests.get(module) or self._digest(module, trusted)
                placeholders |= dict.fromkeys(names, _placeholder(digests[module]))
        return placeholders

    def complete(self, name: str) -> None:
        """Import the module of a lazy class. Raise `RefusedTypeError` if that fails, or has failed before."""
        module = name.partition(":")[0]
        if module not in self._failures:
            try:
                import_module(module)
            except (Exception, SystemExit) as error:
                self._failures[module] = f"{type(error).__name__}: {text_of(error)}"
            else:
                return
        raise RefusedTypeError(
            f"type {shown(name)} is in the lazily imported module {module}, whose import has failed on this "
            f"node with {self._failures[module]}; fix that and restart the node, or move the class to a module "
            "that every node can import",
            name,
        )

    def _collect(self, loaded: Iterable[str]) -> None:
        # The set also has the lazy imports of untrusted modules, but only those that are not complete.
        self._declared.update(*map(with_parents, _pending_imports() - self._declared))
        self._declared.update(*map(_lazy_imports_of, (MAIN, *loaded)))

    def _reachable(self, start: Iterable[str], select: Select) -> set[str]:
        """Return the selected names in `start` and, transitively, the selected names that they import."""
        reached = set(select(filter(_is_outside_casty, tuple(start))))
        pending = list(reached)
        while pending:
            found = set(select(filter(_is_outside_casty, self._outline(pending.pop()).imports - reached)))
            reached |= found
            pending += found
        return reached

    def _digest(self, module: str, trusted: Select) -> str:
        """Hash the source of a module and of all that it imports, from which a class may inherit its fields."""
        modules = sorted(self._reachable([module], trusted))
        digests = b"".join(self._outline(each).digest for each in modules)
        return hashlib.blake2b(digests, digest_size=8).hexdigest()

    def _outline(self, module: str) -> Outline:
        if module not in self._outlines:
            source = read_source(module)
            self._outlines[module] = Outline() if source is None else source.outline()
        return self._outlines[module]


def not_loaded(name: str) -> UndeclaredTypeError:
    """Create the error for a lazy class that a client or another non-member has named."""
    return UndeclaredTypeError(
        f"type {shown(name)} is imported lazily here, and only a member's value can complete that import: call "
        f"system.{registration_call(name)} on the receiving nodes",
        name,
    )


def _pending_imports() -> set[str]:
    """Return the names in the process's lazy imports that are not complete."""
    return getattr(sys, "lazy_modules", set[str]())  # the fuzzer runs on a Python without lazy imports


def _is_outside_casty(module: str) -> bool:
    return module.partition(".")[0] != "casty"


def _unloaded(modules: Iterable[str]) -> list[str]:
    # Under `python -m`, importing the main module by its name would run it a second time.
    main = importable_name(MAIN)
    return [module for module in modules if module not in sys.modules and module != main]


def _lazy_imports_of(name: str) -> frozenset[str]:
    """Return the names in the lazy imports of a loaded module, complete or not."""
    module = sys.modules.get(name)
    if not namespace_of(module):
        return frozenset()
    if module not in _lazy_imports_by_module:
        source = read_source(name)
        outline = source.outline() if source is not None and source.may_import_lazily() else Outline()
        _lazy_imports_by_module[module] = outline.lazy_imports
    return _lazy_imports_by_module[module]

"""Gives a simulated process its own copy of the application's modules.

All simulated processes share one interpreter, but only one of them runs at a time. While a process with its
own modules runs, they replace the test's in `sys.modules`. Import statements, lazy imports, pickle, pydantic
and Casty all look there, so none of them needs a hook. Libraries, including Casty, stay shared.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from types import CodeType, ModuleType

from casty.actor import Receiver
from casty.base.subclasses import simulated_classes
from casty.errors import ApplicationError

SEARCHED_BASES = ApplicationError, Receiver
"""The classes whose subclasses Casty finds with `__subclasses__`, which `sys.modules` does not affect."""


class Imports:
    """What one process has imported. Enter this reentrant context manager to run any of the process's code.

    The process shares all of the test's modules until `isolate` is called.
    """

    def __init__(self) -> None:
        self._depth = 0
        self._private: _PrivateModules | None = None

    def isolate(self, packages: frozenset[str], path: list[str]) -> None:
        """Make the running process import these top-level packages anew, with `path` as its `sys.path`."""
        assert self._depth and self._private is None, "the process is running, and shares the test's modules"
        self._private = _PrivateModules(packages, path)
        self._private.install()

    @property
    def is_isolated(self) -> bool:
        return self._private is not None

    def is_private(self, module: str) -> bool:
        """Return whether the process has its own copy of a module's package, or must do without one."""
        return self._private is not None and self._private.covers(module)

    def has_class(self, cls: type) -> bool:
        """Return whether the process could have defined a subclass of one of `SEARCHED_BASES`."""
        if self._private is None:
            return cls not in simulated_classes
        return self._private.has_class(cls)

    def close(self) -> None:
        """Release the modules of a process that has ended."""
        if self._private is not None:
            self._private.close()

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth == 1 and self._private is not None:
            self._private.install()

    def __exit__(self, *error: object) -> None:
        self._depth -= 1
        if self._depth == 0 and self._private is not None:
            self._private.uninstall()


class _PrivateModules:
    """One process's copy of some top-level packages."""

    def __init__(self, packages: frozenset[str], path: list[str]) -> None:
        self._packages = packages
        self._own = _ImportState(path)
        self._test = _ImportState(sys.path)
        self._test_classes: set[type] = set()
        self._owner = object()
        """Stands for this process in `simulated_classes`, where `self` would keep the classes alive."""
        # Searching `sys.modules` takes longer than a typical loop iteration, so we search only if something
        # has been imported since the last switch.
        self._import_counts: tuple[int, int] | None = None

    def covers(self, module: str) -> bool:
        return module.partition(".")[0] in self._packages

    def install(self) -> None:
        """Replace the test's modules with those of the process."""
        if _count_imports() != self._import_counts:
            self._test.record(self.covers)
            self._test_classes = set(self._unowned_classes())
        self._test.remove()
        self._own.restore()
        self._import_counts = _count_imports()

    def uninstall(self) -> None:
        """Put the test's modules back."""
        if _count_imports() != self._import_counts:
            self._own.record(self.covers)
            self._claim_classes()
        self._own.remove()
        self._test.restore()
        self._import_counts = _count_imports()

    def has_class(self, cls: type) -> bool:
        # A class that was defined since the last switch has no owner yet.
        return simulated_classes.get(cls, self._owner) is self._owner and cls not in self._test_classes

    def close(self) -> None:
        self._own = _ImportState(list(sys.path))

    def _claim_classes(self) -> None:
        """Record the classes that the process has defined, so that no other process finds them."""
        for cls in self._unowned_classes():
            if cls not in self._test_classes:
                simulated_classes[cls] = self._owner

    def _unowned_classes(self) -> Iterator[type]:
        for base in SEARCHED_BASES:
            for cls in _subclasses(base):
                if cls not in simulated_classes and self.covers(cls.__module__):
                    yield cls


class _ImportState:
    """The part of the interpreter's import state that concerns some packages, as one process has left it."""

    def __init__(self, path: list[str]) -> None:
        self._path = path
        self._modules: dict[str, ModuleType] = {}
        self._lazy_names: set[str] = set()
        self._lazy_imports = _compile_lazy_imports(())

    def record(self, covers: Callable[[str], bool]) -> None:
        """Find out which of the selected modules are imported now, lazily or not."""
        self._modules = {name: module for name, module in sys.modules.copy().items() if covers(name)}
        self._lazy_names = set(filter(covers, sys.lazy_modules))
        self._lazy_imports = _compile_lazy_imports(self._lazy_names)

    def remove(self) -> None:
        self._path = sys.path
        self._modules = {name: sys.modules.pop(name) for name in self._modules if name in sys.modules}
        sys.lazy_modules.difference_update(self._lazy_names)

    def restore(self) -> None:
        sys.path = self._path
        sys.modules.update(self._modules)
        # After `lazy import shop.orders`, the interpreter remembers to import that module when `shop.orders`
        # is first used. Once any process has done so, it forgets, and the next one would get AttributeError.
        exec(self._lazy_imports, {})
        sys.lazy_modules.update(self._lazy_names)


def _compile_lazy_imports(names: Iterable[str]) -> CodeType:
    return compile("".join(f"lazy import {name}\n" for name in names), "<lazy imports>", "exec")


def _count_imports() -> tuple[int, int]:
    return len(sys.modules), len(sys.lazy_modules)


def _subclasses(base: type) -> Iterator[type]:
    subclasses: list[type] = type.__subclasses__(base)
    for cls in subclasses:
        yield cls
        yield from _subclasses(cls)

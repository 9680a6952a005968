"""Run simulated nodes on different versions of an application, whose modules have the same names."""

import inspect
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import cast

from casty.base import platform
from casty.base.arguments import shown_value
from casty.cluster.system import DistributedActorSystem
from casty.testing.sim.imports import Imports
from casty.testing.sim.process import Process
from casty.testing.virtual_time import ADDRESS

SHARED_PACKAGES = sys.stdlib_module_names | {"casty", "__main__"}
"""The packages that the simulation itself runs on, so that no node can have its own copy."""

LIBRARY_FOLDERS = "site-packages", "dist-packages"


class Version:
    """One version of an application, which you can pass to `Cluster` in place of a setup function.

    Each time that a node starts, it imports the modules in `folder` anew, as a real process would. It sees
    neither the test's copy of them nor another node's. Libraries outside `folder` are shared with the test.

    A function that you pass to `Cluster.run_on` gets the node's classes by importing them in its body. A client
    that it creates runs the node's version too.

    Args:
        folder: The folder that contains the application's package, such as a checkout of the last release, or
            its `src`.
        setup: The setup function, as `"module:function"`. With only `"module"`, a node just imports that
            module, which suits an application server that only sends messages.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: `setup` is malformed, or `folder` does not contain its package.
    """

    def __init__(self, folder: str | os.PathLike[str], setup: str) -> None:
        if not isinstance(cast("object", setup), str):
            raise TypeError(f"setup must be a name such as 'shop:setup', not {shown_value(setup)}")
        self._folder = platform.absolute(folder, "folder").resolve()
        self._setup = setup
        self._module, colon, self._function = setup.partition(":")
        parts = self._module.split(".")
        if not all(map(str.isidentifier, parts)) or (colon and not self._function.isidentifier()):
            raise ValueError(f"setup must be a name such as 'shop:setup' or 'shop.app:setup', not {setup!r}")
        self._package = parts[0]
        if not self._folder.is_dir():
            raise ValueError(f"there is no folder {self._folder}; check out that version of the application")
        if self._package not in _packages_in(self._folder):
            raise ValueError(
                f"{self._folder} has no package or module {self._package!r} that a node could import; "
                "pass the folder that contains it"
            )

    def __repr__(self) -> str:
        return f"Version({str(self._folder)!r}, {self._setup!r})"

    def __call__(self, system: DistributedActorSystem) -> object:
        """Import this version in the node that is starting, and return the result of its setup function.

        Raises:
            RuntimeError: The caller is not a node of a `Cluster`, or that node already runs a version.
            ValueError: The module lacks the setup function.
        """
        process = platform.current()
        if not isinstance(process, Process) or process.host.address == ADDRESS:
            raise RuntimeError(
                f"{self!r} can set up only a node of a Cluster; pass it to cluster.start, restart or add_node"
            )
        if process.imports.is_isolated:
            raise RuntimeError(
                f"node {system.node_id} already runs a version; to deploy {self!r}, pass it to cluster.restart"
            )
        self._isolate(process.imports)
        process.application_hash = None
        module = import_module(self._module)
        if not self._function:
            return None
        setup = getattr(module, self._function, None)
        if not callable(setup):
            raise ValueError(f"{module.__file__} has no function {self._function!r}")
        return setup(system)

    def _isolate(self, imports: Imports) -> None:
        """Put this version's folder in the place of the one from which the test imports the application."""
        packages = _packages_in(self._folder)
        path = list(sys.path)
        # The test's copy may have top-level modules that this version lacks. A node that saw them would
        # decode classes that the real one does not know.
        for folder in _source_folders_of(self._package):
            packages |= _packages_in(folder)
            path = [entry for entry in path if Path(entry).resolve() != folder]
        imports.isolate(packages, [str(self._folder), *path])


def require_own_classes(function: Callable[..., object], node: str, imports: Imports) -> None:
    """Raise TypeError if `function` refers to another process's copy of a module that the node has imported.

    The node could not send instances of such a class, and `except` and `match` would silently miss its own.
    Call this in the node's process.
    """
    for name, value in _outer_variables(function):
        if _is_foreign(value, imports):
            raise TypeError(
                f"the function for node {node} uses {name!r}, which comes from another copy of the "
                "application than the node's; import it inside the function, and pass in only plain values"
            )


def _outer_variables(function: object) -> Iterator[tuple[str, object]]:
    """Yield the name and value of each global or enclosing variable that a function uses."""
    while isinstance(function, partial):
        function = cast("partial[object]", function).func
    if isinstance(function, FunctionType | MethodType):
        try:
            variables = inspect.getclosurevars(function)
        except ValueError:  # an enclosing variable has not been assigned yet
            return
        yield from variables.nonlocals.items()
        yield from variables.globals.items()


def _is_foreign(value: object, imports: Imports) -> bool:
    """Return whether a value is a module, class or instance of which the running process has its own copy."""
    if isinstance(value, ModuleType):
        return imports.is_private(value.__name__) and sys.modules.get(value.__name__, value) is not value
    cls = value if isinstance(value, type) else type(value)
    package = cls.__module__.partition(".")[0]
    # The test's own module may be private too, but the node does not import that.
    if not imports.is_private(package) or package not in sys.modules or "<locals>" in cls.__qualname__:
        return False
    found: object = sys.modules.get(cls.__module__)
    for part in cls.__qualname__.split("."):
        found = getattr(found, part, None)
    return found is not cls


def _packages_in(folder: Path) -> frozenset[str]:
    """Return the top-level packages and modules that a process would import from its working directory."""
    names = {entry.name.partition(".")[0] for entry in folder.iterdir()} - SHARED_PACKAGES
    path = [str(folder), *sys.path]
    # A folder without `__init__.py`, such as `redis` with configuration files, yields to an installed library.
    return frozenset(
        name
        for name in names
        if name.isidentifier() and folder in _folders_of(PathFinder.find_spec(name, path))
    )


def _source_folders_of(package: str) -> list[Path]:
    """Return the folders from which the test imports a top-level package, unless they also hold libraries."""
    spec = getattr(sys.modules.get(package), "__spec__", None) or PathFinder.find_spec(package)
    return [folder for folder in _folders_of(spec) if folder.name not in LIBRARY_FOLDERS and folder.is_dir()]


def _folders_of(spec: ModuleSpec | None) -> list[Path]:
    """Return the folders that contain a top-level package or module."""
    if spec is None:
        return []
    locations = list(spec.submodule_search_locations or ())
    if not locations and spec.has_location and spec.origin is not None:
        locations = [spec.origin]
    return [Path(location).parent.resolve() for location in locations]

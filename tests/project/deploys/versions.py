"""`Version`: the source files of the shop after some edits. One process can run several versions at once."""

import builtins
import re
import sys
import zlib
from collections import UserDict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, Final, override
from unittest.mock import patch

from casty import ApplicationError
from tests.examples.pages import EXAMPLES

_LOADED: Final[dict[Version, dict[str, ModuleType]]] = {}
_ENTERED: Final = ContextVar[Mapping[str, ModuleType]]("the modules of a version")


@dataclass(frozen=True, eq=False)
class Version:
    sources: Mapping[str, str]
    """The source code of each module, by module name. Every name begins with "shop"."""

    def edit(self, old: str, new: str) -> Version:
        """Return a version with every `old` replaced by `new`. Raise ValueError if there is none."""
        return self.sub(re.escape(old), new)

    def sub(self, pattern: str, new: str) -> Version:
        """Return a version with every match of a regular expression replaced. Raise ValueError if there is
        none.
        """
        sources = {name: re.sub(pattern, new, text) for name, text in self.sources.items()}
        if sources == self.sources:
            raise ValueError(f"this version of the shop has no {pattern!r}")
        return Version(sources)

    def after(self, line: str, *more: str) -> Version:
        """Return a version with `more` inserted, at the same indentation, after each line that starts with
        `line`.
        """
        return self.sub(rf"(?m)^( *){re.escape(line)}.*", "\n\\1".join([r"\g<0>", *more]))

    def define(self, code: str, *, before: str = "def setup(system") -> Version:
        """Return a version with top-level code inserted ahead of the text `before`."""
        return self.edit(before, f"{code}\n\n{before}")

    def move(self, section: str) -> Version:
        """Return a version in which a section of `shop.py` has moved to a module of its own."""
        head, *sections = self.sources["shop"].split("# ---- ")
        (text,) = [each for each in sections if each.startswith(section)]
        module = f"shop_{section.lower()}"
        rest = self.edit(f"# ---- {text}", f"from {module} import *\n")
        return Version({**rest.sources, module: f"{head}# {text}"})

    def folder_in(self, parent: Path) -> Path:
        """Return a folder that contains this version's files, creating it on the first call."""
        folder = parent / f"version-{zlib.crc32(repr(self.sources).encode()):08x}"
        if not folder.exists():
            folder.mkdir()
            for name, text in self.sources.items():
                (folder / f"{name}.py").write_text(text, encoding="utf-8")
        return folder

    def enter(self, name: str = "shop") -> Any:
        """Import and return a module of this version.

        From then on, the current task and its children see this version. See `side_by_side`.
        """
        _ENTERED.set(modules := _LOADED.setdefault(self, {}))
        if name not in modules:
            module = modules[name] = ModuleType(name)
            vars(module)["__builtins__"] = vars(builtins) | {"__import__": self._import}
            exec(compile(self.sources[name], f"<{name}>", "exec", dont_inherit=True), vars(module))
        return modules[name]

    def _import(self, name: str, *arguments: Any) -> object:
        return self.enter(name) if name in self.sources else __import__(name, *arguments)


def _is_shop(module: object) -> bool:
    return str(module).startswith("shop")


class _Modules(UserDict[str, ModuleType]):
    """A replacement for `sys.modules` in which the shop's modules come from the current task's version."""

    def _namespace_for(self, name: object) -> Mapping[str, ModuleType]:
        return _ENTERED.get({}) if _is_shop(name) else self.data

    @override
    def __getitem__(self, name: str) -> ModuleType:
        return self._namespace_for(name)[name]

    @override
    def __contains__(self, name: object) -> bool:
        return name in self._namespace_for(name)

    @override
    def __iter__(self) -> Iterator[str]:
        return (name for name in {**self.data, **_ENTERED.get({})} if name in self)


def _errors_in(modules: Mapping[str, ModuleType]) -> list[type]:
    names = [value for module in modules.values() for value in vars(module).values()]
    return [kind for kind in type.__subclasses__(ApplicationError) if kind in names]


def _subclasses(base: type) -> list[type]:
    entered = _errors_in(_ENTERED.get({}))
    kinds: list[type] = type.__subclasses__(base)
    return [kind for kind in kinds if kind in entered or not _is_shop(kind.__module__)]


@contextmanager
def side_by_side() -> Iterator[None]:
    """Let each task see only the version that it has entered, as if it ran in a process of its own.

    This patches `sys.modules`, where Casty finds classes, and `ApplicationError.__subclasses__`, where it finds
    errors.
    """
    modules = _Modules()
    modules.data = sys.modules
    try:
        with (
            patch.object(sys, "modules", modules),
            patch.object(ApplicationError, "__subclasses__", classmethod(_subclasses)),
        ):
            yield
    finally:
        while _LOADED:
            for kind in _errors_in(_LOADED.popitem()[1]):
                kind.__qualname__ = f"Unloaded{id(kind)}"  # hides a class that is still alive


IMPORTS: Final = (
    "from collections import Counter",
    "from dataclasses import field",
    "from enum import Enum, auto",
    "from typing import Any, NamedTuple",
    "from uuid import UUID, uuid4",
    "from casty import Table",
)

SHOP: Final = (
    Version({name: (EXAMPLES / f"{name}.py").read_text(encoding="utf-8") for name in ("shop", "shop_worker")})
    .after("from typing import", *IMPORTS)
    .edit("max_attempts = 4", "")
    .edit("type Outcome", "# ---- Unions\n\ntype Outcome")
    .after("timeout = 5", "retry_delay = max_retry_delay = 0.5")
)
"""The `shop` example with the imports that edits need. Its jobs retry forever, so they outlast a deploy."""

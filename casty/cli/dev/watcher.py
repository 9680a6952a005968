"""Watches the application's source files for `casty dev --reload`. Requires the package watchfiles."""

import contextlib
import os
from collections.abc import Callable
from importlib.util import cache_from_source, find_spec
from pathlib import Path
from typing import Final

import watchfiles

BATCH_MILLISECONDS: Final = 400
"""The longest time for which changes are collected into one batch, as when an editor saves several files."""

_IGNORED_DIRECTORIES: Final = frozenset({"__pycache__", "node_modules", "site-packages"})


class SourceWatcher:
    """Watches the Python files in the working directory, and in the application's package if it is elsewhere.

    Hidden files and directories, virtual environments and the nodes' data are ignored.

    Args:
        app: The application, as `module:function`.
        data: The directory that holds the nodes' data directories.
    """

    def __init__(self, app: str, data: Path) -> None:
        self._data = data.resolve()
        self._roots = [Path.cwd().resolve()]
        for directory in _source_directories(app):
            if not directory.is_relative_to(self._roots[0]):
                self._roots.append(directory)

    def is_source(self, path: Path) -> bool:
        """Return whether a change to the file at the absolute `path` calls for a reload."""
        return path.suffix == ".py" and any(self._is_watched(path, root) for root in self._roots)

    def _is_watched(self, path: Path, root: Path) -> bool:
        if not path.is_relative_to(root):
            return False
        while path != root:
            is_ignored = path.name.startswith(".") or path.name in _IGNORED_DIRECTORIES
            if is_ignored or path == self._data or os.path.exists(path / "pyvenv.cfg"):
                return False
            path = path.parent
        return True

    async def watch(self, on_change: Callable[[list[Path]], None]) -> None:
        """Call `on_change` with each batch of changed, added or deleted source files, until cancelled.

        The files' cached bytecode is deleted first. Watching begins before this coroutine first yields to the
        event loop.

        Raises:
            OSError: The operating system cannot watch the directories.
        """
        batches = watchfiles.awatch(  # pyright: ignore[reportUnknownMemberType] (its types name trio)
            *self._roots,
            watch_filter=lambda _, path: self.is_source(Path(path)),
            debounce=BATCH_MILLISECONDS,
            ignore_permission_denied=True,
        )
        async with contextlib.aclosing(batches):
            async for batch in batches:
                paths = sorted({Path(path) for _, path in batch})
                for path in paths:
                    _discard_bytecode(path)
                on_change(paths)


def _source_directories(app: str) -> list[Path]:
    """Return where an installed application's top-level module or package is, without importing it."""
    module = app.partition(":")[0]
    spec = find_spec(module.partition(".")[0])
    if spec is None:
        return []
    if spec.submodule_search_locations:
        return [Path(location).resolve() for location in spec.submodule_search_locations]
    if spec.has_location and spec.origin is not None:
        return [Path(spec.origin).resolve().parent]
    return []


def _discard_bytecode(source: Path) -> None:
    # Python validates bytecode by the source's size and its modification time in whole seconds, so it
    # would miss the second of two quick edits.
    with contextlib.suppress(OSError):
        os.unlink(cache_from_source(str(source)))

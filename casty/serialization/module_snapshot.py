"""Detect cheaply whether the cached result of resolving some classes' annotations may be out of date."""

import sys
from collections.abc import Iterable, Mapping

type Namespace = Mapping[str, object]


class ModuleSnapshot:
    """Records the modules of some classes, to detect when the classes' annotations must be resolved again.

    An annotation is resolved in such a module. Its meaning changes when a missing name is defined or imported
    later, or when a class is redefined, as by a reload or in a notebook.

    Args:
        classes: The classes, each with the namespace of its module. The snapshot keeps no reference to a
            class unless its module has one.
    """

    __slots__ = ("_bindings", "_module_count", "_sizes")

    def __init__(self, classes: Iterable[tuple[type, Namespace]]) -> None:
        self._module_count = len(sys.modules)
        self._bindings: list[tuple[Namespace, str, object]] = []
        sizes: dict[str, tuple[Namespace, int]] = {}
        for cls, namespace in classes:
            sizes[cls.__module__] = namespace, len(namespace)
            name = cls.__qualname__.partition(".")[0]
            self._bindings.append((namespace, name, namespace.get(name)))
        self._sizes = list(sizes.values())

    def is_current(self) -> bool:
        """Return whether annotations that were resolved when this snapshot was taken can still be used.

        They cannot if, since then, any module has been imported, one of the classes has been redefined, or a
        name has been added to one of their modules.
        """
        if len(sys.modules) != self._module_count:
            return False
        if any(len(namespace) != size for namespace, size in self._sizes):
            return False
        return all(namespace.get(name) is value for namespace, name, value in self._bindings)

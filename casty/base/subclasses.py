"""List the subclasses that this process has defined, although simulated processes share one interpreter.

A node that runs a `casty.testing.Version` has its own copy of the application's classes. If another node or a
later test found that copy of an error class, it would raise an error that its own `except` clauses miss.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final
from weakref import WeakKeyDictionary

simulated_classes: Final = WeakKeyDictionary[type, object]()
"""The process that owns each error or actor class that a simulated node has imported for itself."""

is_visible: Final = ContextVar[Callable[[type], bool]](
    "casty.is_class_visible", default=lambda cls: cls not in simulated_classes
)
"""Returns whether the current process has a class. A simulated process sets this in its context."""


def subclasses_of[T](base: type[T]) -> list[type[T]]:
    """Return the direct subclasses of `base` that the current process has."""
    return list(filter(is_visible.get(), base.__subclasses__()))

"""Read modules and classes without running their code.

Even `getattr`, `vars` and `isinstance` can call a metaclass, a property or a lazy import. A peer chooses the
names that a node looks up, so these functions go straight to the interpreter's own descriptors.
"""

from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Final, TypeGuard

type Namespace = Mapping[str, object]

_module_namespace: Final[Callable[[object], Namespace]] = vars(ModuleType)["__dict__"].__get__
_class_namespace: Final[Callable[[object], Namespace]] = vars(type)["__dict__"].__get__

mro_of: Final[Callable[[type], tuple[type, ...]]] = vars(type)["__mro__"].__get__
"""Returns a class and its bases, in method resolution order."""
qualname_of: Final[Callable[[type], str]] = vars(type)["__qualname__"].__get__
"""Returns the qualified name of a class."""
module_of: Final[Callable[[type], str]] = vars(type)["__module__"].__get__
"""Returns the name of the module that defines a class."""


def is_class(thing: object) -> TypeGuard[type]:
    """Return whether `thing` is a class, rather than a proxy for one or any other object."""
    return issubclass(type(thing), type)


def namespace_of(thing: object) -> Namespace:
    """Return the `__dict__` of a module or class, or an empty mapping for any other object."""
    if issubclass(type(thing), ModuleType):
        return _module_namespace(thing)
    if issubclass(type(thing), type):
        return _class_namespace(thing)
    return {}

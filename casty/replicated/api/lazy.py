"""Lazy attributes: a replicated actor's attribute is decoded when a message first uses it (ACTOR-43).

The actor starts with an empty instance dictionary, so the first access to an attribute reaches `__getattr__`,
which decodes the value and stores it on the instance. Later accesses are ordinary lookups. Operations on the
object as a whole (`vars`, `dir`, `copy` and `del`) load everything first, so they never see a partial state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final


class _HasDict:
    """Owns the instance dictionary.

    Without this base, Python would add a `__dict__` descriptor to each user class, hiding the property below.
    """


loaded_attributes: Final[Callable[[object], dict[str, Any]]] = vars(_HasDict)["__dict__"].__get__
"""Returns an actor's instance dictionary without loading anything."""


class LazyAttributes(_HasDict):
    """Loads missing attributes from `context`, the actor's `Invocation`, which is unset in the constructor."""

    __slots__ = ("context",)

    # A type checker that saw `__getattr__` would accept every misspelled attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if name != "context" and name in getattr(getattr(self, "context", None), "unloaded", ()):
                return self.context.load_attribute(self, name)
            if hasattr(super(), "__getattr__"):
                return super().__getattr__(name)
            # Repeat the lookup to raise the original error, which may come from inside a property.
            return object.__getattribute__(self, name)

        @property
        def __dict__(self):
            _load_all(self)
            return loaded_attributes(self)

        def __getstate__(self):
            _load_all(self)
            return super().__getstate__()

        def __delattr__(self, name):
            _load_all(self)
            super().__delattr__(name)


def _load_all(actor: object) -> None:  # pyright: ignore[reportUnusedFunction] (its callers are hidden)
    context: Any = getattr(actor, "context", None)
    if getattr(context, "is_partly_loaded", False):
        context.load_remaining(actor)


def can_load_lazily(kind: type, name: str) -> bool:
    """Whether every first use of the attribute `name` on an instance of `kind` reaches `LazyAttributes`."""
    if hasattr(kind, name):  # a slot or a class-level default is found before `__getattr__` is tried
        return False
    for hook in ("__getattr__", "__getattribute__", "__delattr__", "__dict__"):
        owner = next(cls for cls in kind.__mro__ if hook in vars(cls))
        if owner not in (LazyAttributes, object):
            return False
    return True

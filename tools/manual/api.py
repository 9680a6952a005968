"""Lists the public API, and expands the `api` blocks of the manual into Sphinx autodoc directives."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable
from importlib import import_module
from types import FunctionType
from typing import Any, TypeAliasType

MODULES = ("casty", "casty.events", "casty.types", "casty.testing", "casty.metrics", "casty.otel")
PUBLIC: dict[str, Any] = {
    f"{module}.{name}": getattr(import_module(module), name)
    for module in MODULES
    for name in import_module(module).__all__
}

BLOCK = re.compile(r"^```api\n(.*?)^```$", re.S | re.M)
"""A block in a page that lists the qualified names to document there."""


def _documented_elsewhere(cls: type) -> set[type]:
    """Return the bases whose members the reference leaves out: other public classes, and those of Python."""
    bases: set[type] = set()
    for base in cls.__mro__[1:]:
        if base in PUBLIC.values() or not base.__module__.startswith("casty."):
            bases.update(base.__mro__)
    return bases


def public_members(name: str) -> dict[str, Any]:
    """Return the methods and properties of a public class, including those of its private mixins."""
    cls = PUBLIC[name]
    if not isinstance(cls, type):
        return {}
    excluded = _documented_elsewhere(cls)
    members: dict[str, Any] = {}
    for base in cls.__mro__:
        if base in excluded:
            continue
        for attribute, value in vars(base).items():
            is_method = isinstance(value, FunctionType | property | classmethod | staticmethod)
            is_private = attribute.startswith("_") or ":meta private:" in (value.__doc__ or "")
            if is_method and not is_private:
                members[attribute] = getattr(cls, attribute)
    return members


def _directive(name: str) -> str:
    value = PUBLIC[name]
    if isinstance(value, TypeAliasType):
        # autodoc finds the docstring of an alias only in the module that defines it.
        return f".. autotype:: {value.__module__}.{value.__name__}\n"
    if not inspect.isclass(value):
        return f".. autofunction:: {name}\n"
    if issubclass(value, BaseException):
        return f".. autoexception:: {name}\n   :members:\n   :show-inheritance:\n"
    excluded = ", ".join(sorted(base.__name__ for base in _documented_elsewhere(value)))
    return f".. autoclass:: {name}\n   :members:\n   :undoc-members:\n   :inherited-members: {excluded}\n"


def describe(names: Iterable[str]) -> str:
    """Return the MyST block that documents `names`. Raise KeyError for a name that is not public."""
    directives = "\n".join(map(_directive, names))
    return f"```{{eval-rst}}\n{directives}```\n"

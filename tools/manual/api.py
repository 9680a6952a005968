"""Lists the public API, and expands the `api` blocks of the manual into Sphinx autodoc directives."""

import inspect
import re
from collections.abc import Iterable
from importlib import import_module
from types import FunctionType
from typing import Any, TypeAliasType

MODULES = (
    "casty",
    "casty.events",
    "casty.types",
    "casty.testing",
    "casty.metrics",
    "casty.otel",
    "casty.workflow",
)
PUBLIC: dict[str, Any] = {
    f"{module}.{name}": getattr(import_module(module), name)
    for module in MODULES
    for name in import_module(module).__all__
}

BLOCK = re.compile(r"^```api\n(.*?)^```$", re.S | re.M)
"""A block in a page that lists the qualified names to document there."""

GROUPED_CLASS = "casty.DistributedActorSystem"
"""The class whose page in the API reference names its methods one by one, to group them by subject."""


def _own_bases(cls: type) -> list[type]:
    """Return the class and its private mixins, without the bases that are documented elsewhere."""
    elsewhere: set[type] = set()
    for base in cls.__mro__[1:]:
        if base in PUBLIC.values() or not base.__module__.startswith("casty."):
            elsewhere.update(base.__mro__)
    return [base for base in cls.__mro__ if base not in elsewhere]


def public_members(name: str) -> dict[str, Any]:
    """Return the methods and properties of a public class, including those of its private mixins."""
    cls = PUBLIC[name]
    if not isinstance(cls, type):
        return {}
    members: dict[str, Any] = {}
    for base in _own_bases(cls):
        for attribute, value in vars(base).items():
            is_method = isinstance(value, FunctionType | property | classmethod | staticmethod)
            is_private = attribute.startswith("_") or ":meta private:" in (value.__doc__ or "")
            if is_method and not is_private:
                members[attribute] = getattr(cls, attribute)
    return members


def _directive(name: str) -> str:
    owner, _, member = name.rpartition(".")
    if owner == GROUPED_CLASS:
        is_property = isinstance(public_members(owner)[member], property)
        return f".. autoproperty:: {name}\n" if is_property else f".. automethod:: {name}\n"
    if name == GROUPED_CLASS:
        return f".. autoclass:: {name}\n"
    value = PUBLIC[name]
    if isinstance(value, TypeAliasType):
        # autodoc finds the docstring of an alias only in the module that defines it.
        return f".. autotype:: {value.__module__}.{value.__name__}\n"
    if not inspect.isclass(value):
        return f".. autofunction:: {name}\n"
    if issubclass(value, BaseException):
        return f".. autoexception:: {name}\n   :members:\n   :show-inheritance:\n"
    # The members are listed because autodoc's :inherited-members: fails on a base that is a Protocol.
    attributes = [attribute for attribute in inspect.get_annotations(value) if not attribute.startswith("_")]
    members = ", ".join(dict.fromkeys([*attributes, *public_members(name)]))
    return f".. autoclass:: {name}\n   :members: {members}\n   :undoc-members:\n"


def describe(names: Iterable[str]) -> str:
    """Return the MyST block that documents `names`. Raise KeyError for a name that is not public."""
    directives = "\n".join(map(_directive, names))
    return f"```{{eval-rst}}\n{directives}```\n"

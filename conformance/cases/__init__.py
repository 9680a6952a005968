"""The conformance cases, in one package per group. `common` has the steps that several groups share."""

from __future__ import annotations

from importlib import import_module
from pkgutil import walk_packages

from conformance.case import CATALOGUE, GROUPS, Case


def load() -> dict[str, Case]:
    """Import every module of this package, and return all cases by id, sorted by group and number."""
    for module in walk_packages(__path__, f"{__name__}."):
        import_module(module.name)
    order = list(GROUPS)
    return dict(sorted(CATALOGUE.items(), key=lambda item: (order.index(item[0][0]), item[0][2:])))

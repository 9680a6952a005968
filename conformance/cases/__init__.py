"""The conformance cases, in one package per group, and the steps that they share in `common`.

A case's docstring is shown to users: a title, then its `given`, `when`, `expect`, `why` and optional `hint`.
Unless a case says otherwise, n1 is the node under test, and the suite plays the other nodes. A pair such as (3,
2) is the log entry with index 3 and term 2. A fresh server has not yet joined a cluster. An ask is a message to
an actor that expects a reply, and names that start with `$` are built-in actors.
"""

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

"""The table has a row for every public method and property, so that no new call escapes the three rules."""

import dataclasses
import inspect
from typing import Any

import pytest

import casty
import casty.types
from tests.cluster.calls.table import TABLE

NOT_IN_THE_TABLE = {
    "Actor": "Casty calls its methods",
    "ReplicatedActor": "Casty calls its methods",
    "Job": "it holds only settings",
    "ClusterHandle": "its calls are those that Client and DistributedActorSystem share",
    "RemoteRef": "it adds nothing to ActorRef",
    "Table": "it is a replicated actor's state, which only that actor's handler uses",
    "Entries": "only a replicated actor's handler uses it",
    "BlockingClient": "it passes each call to a Client on its own event loop",
    "BlockingRef": "it passes each call to a Client on its own event loop",
    "BlockingActorRef": "it passes each call to a Client on its own event loop",
}
"""The public classes that have methods or properties, but no rows, each with the reason."""


def public_members(kind: type[Any]) -> set[str]:
    members = {member for member in dir(kind) if not member.startswith("_")}
    if kind is casty.ActorSystem:
        # A local system has some names only to raise an AttributeError which says that they need a cluster.
        return {member for member in members if hasattr(casty.ActorSystem(), member)}
    return members


@pytest.mark.parametrize("kind", TABLE, ids=lambda kind: kind.__name__)
def test_every_public_method_and_property_has_a_row(kind: type[Any]) -> None:
    missing = public_members(kind) - {row.member for row in TABLE[kind]}
    assert not missing, f"add rows for {sorted(missing)} to tests/cluster/calls/table.py"


def test_every_public_class_is_in_the_table_or_has_a_reason() -> None:
    """Errors and plain records need neither, because they belong to no system."""
    absent: set[str] = set()
    for module in (casty, casty.types):
        for name in module.__all__:
            kind = getattr(module, name)
            if not inspect.isclass(kind) or kind in TABLE or not public_members(kind):
                continue
            if not issubclass(kind, (BaseException, tuple)) and not dataclasses.is_dataclass(kind):
                absent.add(name)
    assert absent == set(NOT_IN_THE_TABLE)

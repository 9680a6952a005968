"""The rows of a timeline, from which pictures are drawn."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from conformance.trace.labels import Tone

type Role = str
"""``follower``, ``prevote``, ``candidate``, ``leader``, ``paused``, ``down``, or ``absent`` while unknown."""


@dataclass(slots=True)
class Row:
    """One row of a timeline. `roles` and `chips` are the changes that it shows, by node."""

    time: float
    roles: dict[str, Role] = field(default_factory=dict[str, Role])
    chips: dict[str, str] = field(default_factory=dict[str, str])


@dataclass(slots=True)
class Arrow(Row):
    """A message."""

    source: str = ""
    target: str = ""
    text: str = ""
    tone: Tone = "actor"
    fate: str = "passed"
    about: str = ""
    """The full text, shown when the mouse is over the arrow."""


@dataclass(slots=True)
class Band(Row):
    """Several quiet messages in one row: how many of each kind, until when, and between which nodes."""

    end: float = 0.0
    text: str = ""
    groups: tuple[tuple[str, ...], ...] = ()


@dataclass(slots=True)
class NodeEvent(Row):
    """A change of one node, such as its start, its end, or its election as leader."""

    node: str = ""
    text: str = ""
    tone: Tone = "note"


@dataclass(slots=True)
class Note(Row):
    """An event that concerns no single node."""

    text: str = ""
    tone: Tone = "note"


@dataclass(slots=True)
class Timeline:
    """The rows in the order of time, the nodes in the order of their lines, and the number of rows left out."""

    rows: list[Row]
    nodes: list[str]
    left_out: int = 0
    roles: dict[str, Role] = field(default_factory=dict[str, Role])
    """The role of each node before the first row."""


def nodes_of(row: Row) -> Iterable[str]:
    """The nodes that the row concerns."""
    match row:
        case Arrow():
            return (row.source, row.target)
        case Band():
            return (node for group in row.groups for node in group)
        case NodeEvent():
            return (row.node,)
        case _:
            return ()

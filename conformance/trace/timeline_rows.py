"""The data model of a message diagram: a timeline and its row types."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from conformance.trace.labels import Tone

type Role = str
"""A node's state in a diagram: follower, prevote, candidate, leader, paused, down, or absent (not
yet known).
"""


@dataclass(slots=True)
class Row:
    """One row of a message diagram.

    Attributes:
        time: Seconds since the trace began.
        roles: The new role of each node whose role changes in this row.
        badges: A short label to draw on a node's line, such as "term 3", by node id.
    """

    time: float
    roles: dict[str, Role] = field(default_factory=dict[str, Role])
    badges: dict[str, str] = field(default_factory=dict[str, str])


@dataclass(slots=True)
class Arrow(Row):
    """A diagram row that shows one message from `source` to `target`."""

    source: str = ""
    target: str = ""
    text: str = ""
    tone: Tone = "actor"
    fate: str = "passed"
    about: str = ""
    """The tooltip with the full message."""
    is_offending: bool = False
    """Whether the message shows a failure."""


@dataclass(slots=True)
class Band(Row):
    """A diagram row that summarizes consecutive routine messages, such as heartbeats.

    Attributes:
        end: The time of the last message, in seconds since the trace began.
        text: The number of messages of each kind.
        groups: The (sender, receiver) pairs of the messages.
    """

    end: float = 0.0
    text: str = ""
    groups: tuple[tuple[str, ...], ...] = ()


@dataclass(slots=True)
class NodeEvent(Row):
    """A diagram row for an event on one node, such as its start, exit or election."""

    node: str = ""
    text: str = ""
    tone: Tone = "note"


@dataclass(slots=True)
class Note(Row):
    """A diagram row for an event that affects several nodes, such as a partition."""

    text: str = ""
    tone: Tone = "note"


@dataclass(slots=True)
class Timeline:
    """The content of a message diagram.

    Attributes:
        rows: The rows in chronological order.
        nodes: The node ids from left to right.
        left_out: The number of further rows that were omitted because of the size limit.
    """

    rows: list[Row]
    nodes: list[str]
    left_out: int = 0
    roles: dict[str, Role] = field(default_factory=dict[str, Role])
    """The role of each node before the first row."""


def nodes_of(row: Row) -> Iterable[str]:
    """Return the ids of the nodes that a diagram row involves."""
    match row:
        case Arrow():
            return (row.source, row.target)
        case Band():
            return (node for group in row.groups for node in group)
        case NodeEvent():
            return (row.node,)
        case _:
            return ()

"""The events that a topic's subscriber gets between the messages."""

from dataclasses import dataclass
from typing import Literal

type Reason = Literal["slow", "connection", "unreadable"]


@dataclass(frozen=True, slots=True)
class Gap:
    """Messages before this point may be missing, so reload whatever you derive from them."""

    topic: str
    """The topic's name."""
    reason: Reason
    """The backlog was full ("slow"), a node was out of reach ("connection"), or a message had another type."""


@dataclass(frozen=True, slots=True)
class Presence:
    """Who is present in a topic now, on this node and on the connected ones."""

    topic: str
    """The topic's name."""
    names: frozenset[str]
    """The `present_as` of every subscription that has one."""

"""The items that `changes` yields. Each has the cursor from which a reader continues after it."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Changed[R]:
    """The actor with this key exists, and gives this answer to the query."""

    key: str
    value: R
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Deleted:
    """The actor with this key has stopped. The reader may never have seen it."""

    key: str
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class QueryFailed:
    """The actor with this key exists, but an `ask` of the query would raise this error."""

    key: str
    error: Exception
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class UpToDate:
    """The reader has now seen one committed state of all these actors."""

    cursor: str = field(repr=False, compare=False)


type Change[R] = Changed[R] | Deleted | QueryFailed | UpToDate
"""An item of `changes`."""

"""The items of a change feed. Each carries a cursor from which a reader can resume."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Changed[R]:
    """A change feed item reporting that an actor was created or updated.

    Args:
        key: The actor's key.
        value: The actor's current reply to the feed's query.
        cursor: Pass this as `after` to `changes` to resume after this item.
    """

    key: str
    value: R
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class Deleted:
    """A change feed item reporting that an actor was deleted.

    The feed may report the deletion of an actor that the reader has never seen.

    Args:
        key: The deleted actor's key.
        cursor: Pass this as `after` to `changes` to resume after this item.
    """

    key: str
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class QueryFailed:
    """A change feed item reporting that an actor exists, but failed to answer the feed's query.

    Args:
        key: The actor's key.
        error: The exception that `ask` would raise for the query.
        cursor: Pass this as `after` to `changes` to resume after this item.
    """

    key: str
    error: Exception
    cursor: str = field(repr=False, compare=False)


@dataclass(frozen=True, slots=True)
class UpToDate:
    """A change feed item reporting that the reader has caught up.

    The items received so far form a consistent snapshot of all actors in the feed.

    Args:
        cursor: Pass this as `after` to `changes` to resume after this item.
    """

    cursor: str = field(repr=False, compare=False)


type Change[R] = Changed[R] | Deleted | QueryFailed | UpToDate
"""Any item of a change feed."""

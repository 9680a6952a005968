"""`stored_as` lets a field or an actor's attribute keep its stored name when it is renamed in the code."""

from collections.abc import Callable
from typing import cast

from casty.base.arguments import shown_value
from casty.replicated.api.actor import ReplicatedActor
from casty.serialization.records import is_record, record_fields
from casty.serialization.stored_names import StoredNames, declare_stored_names


def stored_as[C: type](**names: str) -> Callable[[C], C]:
    """Keep the old names of renamed fields or attributes in stored data and in messages (ACTOR-61).

    The class then reads and writes exactly what it did before the rename, so you can deploy and roll back
    members, workers and clients in any order. `migrate` and the command line use the stored names.

    Put the decorator above any other, on a dataclass, named tuple, pydantic model or replicated actor.
    Subclasses inherit it.

    Args:
        **names: The stored name of each renamed field or attribute, by its name in the code.

    Returns:
        A decorator that returns the class that it is given.

    Raises:
        TypeError: The class is of another kind or lacks one of the fields, or a stored name is not an
            identifier or belongs to two fields. An actor's attributes are checked by `replicate`.

    Example:
        >>> from dataclasses import dataclass
        >>> import casty
        >>> @casty.stored_as(quantity="qty")
        ... @dataclass(frozen=True)
        ... class Item:
        ...     quantity: int
    """
    for name, stored in names.items():
        if not isinstance(cast("object", stored), str) or not stored.isidentifier():
            raise TypeError(f"the stored name of {name!r} must be an identifier, not {shown_value(stored)}")

    def decorate(cls: C) -> C:
        if BaseException in cls.__mro__:
            raise TypeError(
                f"stored_as does not support error classes such as {cls.__qualname__}; "
                "rename the attribute in the static method `migrate(stored: dict) -> dict`"
            )
        is_actor = ReplicatedActor in cls.__mro__
        if not is_actor and not is_record(cls):
            raise TypeError(
                f"{cls.__qualname__} is not a dataclass, named tuple, pydantic model or replicated actor; "
                "if it uses @dataclass, write @casty.stored_as above that"
            )
        declare_stored_names(cls, names)
        if not is_actor:  # an actor's attributes are not known until its constructor runs
            StoredNames(cls).check([field.name for field in record_fields(cls)])
        return cls

    return decorate

"""Validates the arguments of `distribute`, and of `ref` for a distributed actor."""

from functools import partial
from typing import Any, cast, get_origin

from casty.actor import Actor
from casty.base.addresses import split_address
from casty.base.annotations import signature_of
from casty.base.arguments import checked_text, shown_value
from casty.replicated.protocol.shard_table import TYPE_BYTES_MAX, is_type_name
from casty.runtime.registry import check_name
from casty.sharding.calls import ADDRESS_BYTES_MAX


def is_actor_class(value: object) -> bool:
    """Return whether `value` is a subclass of `Actor`, or a generic alias of one such as `Box[int]`."""
    kind = get_origin(value) or value
    return isinstance(kind, type) and issubclass(kind, Actor)


def check_type_name(name: str) -> None:
    """Raise TypeError or ValueError unless `name` is a valid name for a distributed actor type."""
    check_name(checked_text("name", name))
    if not is_type_name(name):
        raise ValueError(
            f"invalid name {name!r} for a distributed actor type; use a name such as 'room' that has no slash, "
            f"does not start with $, and has at most {TYPE_BYTES_MAX} bytes"
        )


def check_address(address: str) -> None:
    """Raise ValueError unless `address` is a valid `type/key` for a distributed actor."""
    size = len(address.encode(errors="replace"))
    if size > ADDRESS_BYTES_MAX:
        raise ValueError(
            f"the address {address[:40]!r} has {size} bytes, but that of a distributed actor may have at most "
            f"{ADDRESS_BYTES_MAX}; use a shorter key, such as a hash"
        )
    check_name(address)
    name, key = split_address(address)
    if not name or not key:
        raise ValueError(f"the address {address!r} needs an actor type and a key; write it like 'room/42'")
    check_type_name(name)


def class_of(factory: object) -> Any:
    """Return the actor class that `factory`, an argument of `distribute`, creates, with any type arguments.

    Raises:
        TypeError: `factory` is not an actor class or a `partial` of one, or the constructor does not take
            the two arguments `key` and `lease`.
    """
    kind: Any = factory
    arguments: tuple[object, ...] = ()
    keywords: dict[str, object] = {}
    if isinstance(factory, partial):
        bound = cast("partial[object]", factory)
        kind = bound.func
        arguments = bound.args
        keywords = bound.keywords
    if not is_actor_class(kind):
        raise TypeError(
            f"actor must be a subclass of Actor or a functools.partial of one, not {shown_value(kind)}; "
            "a host must know the message types before it starts an actor"
        )
    cls = get_origin(kind) or kind
    try:
        signature_of(cls).bind(*arguments, "key", "lease", **keywords)
    except TypeError as error:
        raise TypeError(
            f"a distributed actor is created as {cls.__qualname__}(key, lease), but that call fails: {error}. "
            "Define __init__(self, key: str, lease: Lease), and pass anything else with functools.partial"
        ) from None
    return kind

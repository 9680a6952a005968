"""`register_type`, which nodes and both kinds of client share."""

from collections.abc import Callable
from typing import Any

from casty.serialization.registry import TypeRegistry

type TypeChange = Callable[[TypeRegistry], object]


class TypeRegistration:
    """A base class that offers `register_type`. A subclass applies the change to its own registry."""

    def _change_types(self, change: TypeChange) -> None:
        raise NotImplementedError

    def register_type[T](
        self,
        cls: type[T],
        name: str | None = None,
        *,
        encode: Callable[[T], object] | None = None,
        decode: Callable[[Any], T] | None = None,
    ) -> None:
        """Register a class so that its instances can be used in messages and replies (spec VALUE-2).

        On a client, register the same classes, under the same names, as the cluster members do.

        A member may send any plain dataclass or enum that the receiver has imported. A class that runs code
        when it is constructed, such as `__post_init__`, must be registered or in a trusted package.
        Registering a dataclass or enum also marks its top-level package as trusted: after you register
        `shop.orders.Order`, dataclasses and enums from other imported `shop` modules are accepted too. The
        package is not marked as trusted if you pass `encode` and `decode`, or if you list the trusted
        packages yourself with the `trusted_modules` option.

        Clients and workers may send a class that the node has registered, its subclasses and the classes of
        its fields, but not the rest of its package (ACTOR-108).

        The message types of spawned actors are registered automatically. You can call this at any time.

        `decode` receives data from the network. If the class is used in replicated commands, `decode` must
        return the same result on every member. An exception in `encode` or `decode` becomes a
        `SerializationError`.

        Args:
            cls: A dataclass, enum or `ApplicationError` subclass, or any class with `encode` and `decode`.
            name: A stable name for the type on the wire, which lets you move the class to another module.
            encode: Converts an instance to a serializable value.
            decode: Rebuilds an instance from the value that `encode` returned.

        Raises:
            TypeError: `encode` and `decode` were omitted for a class that is not a dataclass, enum or
                `ApplicationError` subclass; only one of the two functions was given, or one is not
                callable; or they were given for a built-in type that Casty already serializes.
            ValueError: `name` is already registered for another class; `name` was omitted for a class
                defined inside a function; or `encode` and `decode` were given for a class that has already
                been sent or registered without them.
        """
        self._change_types(lambda types: types.register(cls, name, encode=encode, decode=decode))

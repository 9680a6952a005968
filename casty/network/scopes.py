"""Limited certificates: which actor types and job classes a client may use (spec HELLO-18). Pure.

A certificate's *scope* is the list of actor types and job classes in its subject. It only ever narrows what the
certificate's role allows, and whatever it does not list is denied. It is enforced by the member that the client
is connected to, before that member runs, relays or forwards anything:

- `handshake` accepts a limited certificate only from a client, not a node, because a client can send nothing
  but asks and requests.
- `admission` refuses every ask that `Scope.allows_call` does not name.
- `distributed.relay` checks the address of each call to a distributed actor.
- `replicated.protocol.permissions` checks the kind and the address of each request.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from casty.base.addresses import is_reserved
from casty.network.roles import RELAY, fields_of

_UNIT_MARKER: Final = "casty-only"
_UNIT_PREFIX: Final = _UNIT_MARKER + ":"

JOB_PREFIX: Final = "job:"
"""Distinguishes a job class from an actor type in a scope."""

SERVICES: Final = frozenset({RELAY, "$replicas"})
"""The only actors that a limited certificate may ask directly."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The actor types and job classes to which a certificate is limited."""

    entries: frozenset[str]
    """Actor types, such as `order`, and job classes, such as `job:Mail`."""

    @classmethod
    def from_units(cls, units: Iterable[str]) -> Scope | None:
        """Return the scope in a certificate's organizational units (OUs), or None if it is not limited."""
        # A mistyped unit, such as `casty-only=order`, must allow nothing rather than everything.
        limiting = [unit for unit in units if unit.lower().startswith(_UNIT_MARKER)]
        if not limiting:
            return None
        return cls(frozenset(unit.removeprefix(_UNIT_PREFIX) for unit in limiting))

    @property
    def units(self) -> list[str]:
        """The organizational units of a certificate with this scope."""
        return [_UNIT_PREFIX + entry for entry in sorted(self.entries)]

    def __str__(self) -> str:
        return ", ".join(repr(entry) for entry in sorted(self.entries))

    def allows_type(self, name: str) -> bool:
        """Return whether the scope lists an actor type. Casty's own types, such as leases, cannot be listed."""
        return name in self.entries and not is_reserved(name) and not name.startswith(JOB_PREFIX)

    def allows_job(self, wire_name: str) -> bool:
        """Return whether the scope lists a job class, by its wire name or by that name without the module.

        The short form keeps a certificate valid when the class moves to another module.
        """
        _, _, qualified_name = wire_name.partition(":")
        return any(JOB_PREFIX + name in self.entries for name in (wire_name, qualified_name) if name)

    def allows_call(self, actor: str, message: object) -> bool:
        """Return whether a client with this limited certificate may send `message` directly to `actor`.

        It may only ask built-in actors: to forward a call to a distributed actor, to list the keys of an
        allowed actor type, or to list the classes that share a name.
        """
        if actor == RELAY:
            return True  # the relay checks the address inside, once it has parsed the request
        if actor != "$replicas":
            return False
        match fields_of(message):
            case {"op": "keys", "name": str(name)}:
                return self.allows_type(name)
            case {"op": "namesakes"}:
                return True  # needed to decode a reply or a job whose class has moved
            case _:
                return False

    def denial(self, what: str) -> str:
        """Return the text of the error that refuses `what`, such as "actor 'payment/7'"."""
        return f"{what} is not allowed, because this certificate is limited to {self}"

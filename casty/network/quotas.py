"""How a node divides what is scarce among its clients (spec CLIENT-5). Pure.

A *identity* is a certificate, or a host if there is none. It may use everything while no other needs
it. So many processes behind one certificate, one NAT or the loopback address are no special case.

- `Slots` are counted. If none is free, the identity with the most loses one.
- A `Pool` has bytes. If it is full, only a identity or a connection below its equal part gets more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from ipaddress import IPv6Address, IPv6Network, ip_address
from typing import Final, Protocol

from casty.base.containers import OrderedSet

IPV6_PREFIX_BITS: Final = 64
"""One machine usually has all addresses of such a network."""


def identity_of_host(host: str) -> str:
    """The identity of an IP address."""
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if not isinstance(address, IPv6Address):
        return host
    return str(address.ipv4_mapped or IPv6Network((address, IPV6_PREFIX_BITS), strict=False))


class Slots[T]:
    """The holders of targets, by identity, in the order of their arrival."""

    def __init__(self) -> None:
        self._identity_of: dict[T, str] = {}
        self._identities: dict[str, OrderedSet[T]] = {}

    def __len__(self) -> int:
        return len(self._identity_of)

    def __iter__(self) -> Iterator[T]:
        return iter(self._identity_of)

    def add(self, holder: T, identity: str) -> None:
        self._identity_of[holder] = identity
        self._identities.setdefault(identity, OrderedSet()).add(holder)

    def discard(self, holder: T) -> None:
        if (identity := self._identity_of.pop(holder, None)) is not None:
            self._identities[identity].discard(holder)
            if not self._identities[identity]:
                del self._identities[identity]

    def of_largest(self) -> list[T]:
        """The holders of all identities with the most targets, the oldest first."""
        most = max(map(len, self._identities.values()))
        return [
            holder for holder, identity in self._identity_of.items() if len(self._identities[identity]) == most
        ]

    def largest(self, size: Callable[[T], int] | None = None) -> list[T]:
        """The holders of the identity with the most targets, or with the highest sum of `size`. In a tie,
        it is the oldest."""
        identities = self._identities.values()
        return list(max(identities, key=len if size is None else lambda holders: sum(map(size, holders))))


@dataclass(slots=True)
class _IdentityUsage:
    used: int = 0
    connections: int = 0


@dataclass(slots=True)
class Pool:
    """Bytes that connections quota. `reason` is the label of its refusals in the metrics."""

    reason: str
    limit: int
    used: int = 0
    identities: dict[str, _IdentityUsage] = field(default_factory=dict[str, _IdentityUsage])

    def open(self, name: str) -> Usage:
        identity = self.identities.setdefault(name, _IdentityUsage())
        identity.connections += 1
        return Usage(self, identity)

    def sweep(self) -> None:
        """Forgets the identities that have gone. Their requests count until they have run."""
        self.identities = {
            name: identity
            for name, identity in self.identities.items()
            if identity.connections or identity.used
        }


@dataclass(slots=True, eq=False)
class Usage:
    """The bytes that one connection has of a pool."""

    pool: Pool
    _identity: _IdentityUsage
    _used: int = 0

    def add(self, size: int) -> None:
        """A negative size gives bytes back."""
        self._used += size
        self._identity.used += size
        self.pool.used += size

    def has_room(self, size: int) -> bool:
        pool, identity = self.pool, self._identity
        if pool.used + size <= pool.limit:
            return True
        quota = pool.limit // max(1, len(pool.identities))
        if identity.used + size <= quota:
            return True
        # One process must not stop the others of its identity. But new connections must not give it ever more.
        return (
            self._used + size <= quota // max(1, identity.connections)
            and identity.used + size <= 2 * pool.limit
        )

    def close(self) -> None:
        self._identity.connections -= 1


class Ask(Protocol):
    """An ask of an ordinary actor."""

    def done(self) -> bool: ...


@dataclass(slots=True, eq=False)
class Quota:
    """What one connection uses. A member or an administrator has pools of its own."""

    identity: str
    requests: Usage
    observers: Usage
    refuse: Callable[[str, str], None]
    """Counts and logs a refusal. It takes the reason and a text."""
    weight_max: int | None
    """The limit for decoding one value (spec CLIENT-6); None for a member or an administrator."""
    unsent_bytes: int = 0
    """Responses that wait outside the connection, because the peer does not read."""
    admitted: tuple[Usage, int] | None = None
    """The usage and the size of the last ask that was admitted."""
    asks: dict[Ask, tuple[Usage, int]] = field(default_factory=dict[Ask, tuple[Usage, int]])
    """The asks that have no answer yet."""

    def refuse_more(self, usage: Usage) -> str:
        """Counts and logs that an usage has no room. Returns the text for the client."""
        text = f"too many {'observers' if usage is self.observers else 'requests'} of this client wait"
        self.refuse(usage.pool.reason, text)
        return text

    def record_unsent(self, size: int) -> None:
        self.unsent_bytes = size

    def begin_ask(self, ask: Ask) -> None:
        """Counts the last admitted ask, until `end_ask`."""
        if self.admitted is not None:
            usage, size = self.asks[ask] = self.admitted
            usage.add(size)

    def end_ask(self, ask: Ask) -> None:
        if ask in self.asks:
            usage, size = self.asks.pop(ask)
            usage.add(-size)

    def sweep(self) -> None:
        """Ends the asks whose time is over, or whose connection has ended."""
        for ask in [ask for ask in self.asks if ask.done()]:
            self.end_ask(ask)

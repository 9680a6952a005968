"""Divides a node's connection slots and memory fairly among its clients (spec CLIENT-5). Pure.

A client's *identity* is its certificate, or its host if it has none. One identity may use all resources while
nobody else needs them, so many processes behind one certificate or NAT need no special treatment.

- `Slots` counts connections. When none is free, the identity with the most loses one.
- `Pool` counts bytes. When it is full, only identities and connections below their fair share get more.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from ipaddress import IPv6Address, IPv6Network, ip_address
from typing import Final, Protocol

from casty.base.containers import OrderedSet

IPV6_PREFIX_BITS: Final = 64
"""IPv6 clients are grouped by this prefix length, because one machine often owns a whole /64."""


def identity_of_host(host: str) -> str:
    """Return the client identity for an IP address: the address for IPv4, or its /64 network for IPv6."""
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if not isinstance(address, IPv6Address):
        return host
    return str(address.ipv4_mapped or IPv6Network((address, IPV6_PREFIX_BITS), strict=False))


class Slots[T]:
    """Tracks which connections occupy a limited set of slots, grouped by client and in arrival order."""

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
        identity = self._identity_of.pop(holder, None)
        if identity is not None:
            self._identities[identity].discard(holder)
            if not self._identities[identity]:
                del self._identities[identity]

    def of_largest(self) -> list[T]:
        """Return the connections of the client that holds the most slots, oldest first.

        If several clients are tied, the connections of all of them are returned.
        """
        most = max(map(len, self._identities.values()))
        return [
            holder for holder, identity in self._identity_of.items() if len(self._identities[identity]) == most
        ]

    def largest(self, size: Callable[[T], int] | None = None) -> list[T]:
        """Return the connections of the client that holds the most slots.

        If a `size` function is given, clients are compared by the total size of their connections instead.

        Ties go to the oldest identity.
        """
        identities = self._identities.values()
        if size is None:
            return list(max(identities, key=len))
        return list(max(identities, key=lambda holders: sum(map(size, holders))))


@dataclass(slots=True)
class _IdentityUsage:
    used: int = 0
    connections: int = 0


@dataclass(slots=True)
class Pool:
    """A memory budget shared by connections, in bytes. `reason` labels its rejections in the metrics."""

    reason: str
    limit: int
    used: int = 0
    identities: dict[str, _IdentityUsage] = field(default_factory=dict[str, _IdentityUsage])

    def open(self, name: str) -> Usage:
        identity = self.identities.setdefault(name, _IdentityUsage())
        identity.connections += 1
        return Usage(self, identity)

    def sweep(self) -> None:
        """Forget identities that have no connections and no requests in flight."""
        self.identities = {
            name: identity
            for name, identity in self.identities.items()
            if identity.connections or identity.used
        }


@dataclass(slots=True, eq=False)
class Usage:
    """The number of bytes that one connection uses in a `Pool`."""

    pool: Pool
    _identity: _IdentityUsage
    _used: int = 0

    def add(self, size: int) -> None:
        """Charge `size` bytes to the connection, or release them if `size` is negative."""
        self._used += size
        self._identity.used += size
        self.pool.used += size

    def has_room(self, size: int) -> bool:
        pool = self.pool
        identity = self._identity
        if pool.used + size <= pool.limit:
            return True
        fair_share = pool.limit // max(1, len(pool.identities))
        if identity.used + size <= fair_share:
            return True
        # One process must not starve others with the same identity, so each connection is guaranteed a part.
        # The overall cap keeps a client from gaining unlimited memory by opening more connections.
        return (
            self._used + size <= fair_share // max(1, identity.connections)
            and identity.used + size <= 2 * pool.limit
        )

    def close(self) -> None:
        self._identity.connections -= 1


class Ask(Protocol):
    """An in-flight ask to a non-replicated actor."""

    def done(self) -> bool: ...


@dataclass(slots=True, eq=False)
class Quota:
    """The resource limits and usage of a connection. Members and administrators get private pools."""

    identity: str
    requests: Usage
    observers: Usage
    refuse: Callable[[str, str], None]
    """Counts and logs a rejection, given its metric label and a message."""
    max_cost: int | None
    """The limit for decoding one value (spec CLIENT-6); None for a member or an administrator."""
    unsent_bytes: int = 0
    """The size of the responses held back because the peer is not reading."""
    delayed_bytes: int = 0
    """The size of the replies that wait for a confirmation on another connection (spec MSG-17)."""
    admitted: tuple[Usage, int] | None = None
    """Where to charge the most recently admitted ask, and its size in bytes."""
    asks: dict[Ask, tuple[Usage, int]] = field(default_factory=dict[Ask, tuple[Usage, int]])
    """The asks that have no answer yet."""

    def refuse_more(self, usage: Usage) -> str:
        """Count and log a rejection for an exhausted quota, and return the error message for the client."""
        kind = "observers" if usage is self.observers else "requests"
        text = f"too many {kind} from this client are pending; reduce concurrency or retry later"
        self.refuse(usage.pool.reason, text)
        return text

    def record_unsent(self, size: int) -> None:
        self.unsent_bytes = size

    def add_delayed(self, size: int) -> None:
        """Count a reply that `ReplyOrder` delays, or release it if `size` is negative."""
        self.delayed_bytes += size

    def begin_ask(self, ask: Ask) -> None:
        """Charge the most recently admitted ask to the quota until `end_ask` is called."""
        if self.admitted is not None:
            usage, size = self.asks[ask] = self.admitted
            usage.add(size)

    def end_ask(self, ask: Ask) -> None:
        if ask in self.asks:
            usage, size = self.asks.pop(ask)
            usage.add(-size)

    def sweep(self) -> None:
        """Release the quota held by asks that timed out or lost their connection."""
        for ask in [ask for ask in self.asks if ask.done()]:
            self.end_ask(ask)

"""How a node divides what is scarce among its clients (spec CLIENT-5). Pure.

A *party* is a certificate, or a host if there is none. One party may use everything while no other one needs
it. So many processes behind one certificate, one NAT or the loopback address are no special case.

- `Places` are counted. If none is free, the party with the most loses one.
- A `Pool` has bytes. If it is full, only a party or a connection below its equal part gets more.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from ipaddress import IPv6Address, IPv6Network, ip_address
from typing import Final, Protocol

from casty.base.containers import OrderedSet

IPV6_PREFIX_BITS: Final = 64
"""One machine usually has all addresses of such a network."""


def party_of_host(host: str) -> str:
    """The party of an IP address."""
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if not isinstance(address, IPv6Address):
        return host
    return str(address.ipv4_mapped or IPv6Network((address, IPV6_PREFIX_BITS), strict=False))


class Places[T]:
    """The holders of places, by party, in the order of their arrival."""

    def __init__(self) -> None:
        self._party_of: dict[T, str] = {}
        self._parties: dict[str, OrderedSet[T]] = {}

    def __len__(self) -> int:
        return len(self._party_of)

    def __iter__(self) -> Iterator[T]:
        return iter(self._party_of)

    def add(self, holder: T, party: str) -> None:
        self._party_of[holder] = party
        self._parties.setdefault(party, OrderedSet()).add(holder)

    def discard(self, holder: T) -> None:
        if (party := self._party_of.pop(holder, None)) is not None:
            self._parties[party].discard(holder)
            if not self._parties[party]:
                del self._parties[party]

    def of_largest(self) -> list[T]:
        """The holders of all parties with the most places, the oldest first."""
        most = max(map(len, self._parties.values()))
        return [holder for holder, party in self._party_of.items() if len(self._parties[party]) == most]

    def largest(self, size: Callable[[T], int] | None = None) -> list[T]:
        """The holders of the party with the most places, or with the highest sum of `size`. Of equal parties,
        it is the oldest."""
        parties = self._parties.values()
        return list(max(parties, key=len if size is None else lambda holders: sum(map(size, holders))))


@dataclass(slots=True)
class _Party:
    used: int = 0
    accounts: int = 0


@dataclass(slots=True)
class Pool:
    """Bytes that connections share. `reason` is the label of its refusals in the metrics."""

    reason: str
    limit: int
    used: int = 0
    parties: dict[str, _Party] = field(default_factory=dict[str, _Party])

    def open(self, name: str) -> Account:
        party = self.parties.setdefault(name, _Party())
        party.accounts += 1
        return Account(self, party)

    def sweep(self) -> None:
        """Forgets the parties that have gone. Their requests count until they have run."""
        self.parties = {name: party for name, party in self.parties.items() if party.accounts or party.used}


@dataclass(slots=True, eq=False)
class Account:
    """The bytes that one connection has of a pool."""

    pool: Pool
    _party: _Party
    _used: int = 0

    def add(self, size: int) -> None:
        """A negative size gives bytes back."""
        self._used += size
        self._party.used += size
        self.pool.used += size

    def has_room(self, size: int) -> bool:
        pool, party = self.pool, self._party
        if pool.used + size <= pool.limit:
            return True
        share = pool.limit // max(1, len(pool.parties))
        if party.used + size <= share:
            return True
        # One process must not stop the others of its party. But new connections must not give it ever more.
        return self._used + size <= share // max(1, party.accounts) and party.used + size <= 2 * pool.limit

    def close(self) -> None:
        self._party.accounts -= 1


class Ask(Protocol):
    """An ask of an ordinary actor."""

    def done(self) -> bool: ...


@dataclass(slots=True, eq=False)
class Share:
    """What one connection uses. A member or an administrator has pools of its own."""

    party: str
    requests: Account
    observers: Account
    refuse: Callable[[str, str], None]
    """Counts and logs a refusal. It takes the reason and a text."""
    weight_max: int | None
    """The limit for decoding one value (spec CLIENT-6); None for a member or an administrator."""
    unsent_bytes: int = 0
    """Responses that wait outside the connection, because the peer does not read."""
    admitted: tuple[Account, int] | None = None
    """The account and the size of the last ask that was admitted."""
    asks: dict[Ask, tuple[Account, int]] = field(default_factory=dict[Ask, tuple[Account, int]])
    """The asks that have no answer yet."""

    def refuse_more(self, account: Account) -> str:
        """Counts and logs that an account has no room. Returns the text for the client."""
        text = f"too many {'observers' if account is self.observers else 'requests'} of this client wait"
        self.refuse(account.pool.reason, text)
        return text

    def note_unsent(self, size: int) -> None:
        self.unsent_bytes = size

    def begin_ask(self, ask: Ask) -> None:
        """Counts the last admitted ask, until `end_ask`."""
        if self.admitted is not None:
            account, size = self.asks[ask] = self.admitted
            account.add(size)

    def end_ask(self, ask: Ask) -> None:
        if ask in self.asks:
            account, size = self.asks.pop(ask)
            account.add(-size)

    def sweep(self) -> None:
        """Ends the asks whose time is over, or whose connection has ended."""
        for ask in [ask for ask in self.asks if ask.done()]:
            self.end_ask(ask)

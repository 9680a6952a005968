"""Detects nodes whose traffic may bypass the relays of `wire-dump live`.

Seeds serve only for the first contact. After that, nodes and clients dial the address that a node advertises in
its hello (spec PEER-4), so a relay sees all of their connections only if that address leads to it.
"""

import shlex
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from conformance._protocol import PEER_LIST
from conformance.harness.connection import split_address
from conformance.wire.problem import PayloadError
from wire_dump.read.events import Event, FrameEvent


class _Relay(NamedTuple):
    """A relay's address as given on the command line, and as bound: an IP address and a nonzero port."""

    listen: str
    bound: str


class BypassDetector:
    """Compares the address that each target advertises with its relays, and warns once per target."""

    def __init__(self) -> None:
        self._relays: dict[str, list[_Relay]] = {}
        self._warned: set[str] = set()

    def add_relay(self, target: str, *, listen: str, bound: str) -> None:
        """Record that a relay forwards to `target`. It was asked to listen on `listen`, and bound `bound`."""
        self._relays.setdefault(target, []).append(_Relay(listen, bound))

    def check(self, event: Event) -> str | None:
        """Return a warning if the event is a target's first hello that advertises none of its relays.

        The event's source must still be an address, not a node id. Every hello is checked, because a node may
        restart with other settings.
        """
        if not isinstance(event, FrameEvent) or event.frame.type != PEER_LIST:
            return None
        target = event.source
        if target is None or target not in self._relays or target in self._warned:
            return None
        hello = event.decoded
        if isinstance(hello, PayloadError) or hello.kind != "PEER_LIST.hello":
            return None
        # Decoding has checked the address's form and length (spec HELLO-5).
        advertised: str = hello.fields["address"]
        relays = self._relays[target]
        if any(_leads_to(advertised, relay, target) for relay in relays):
            return None
        self._warned.add(target)
        return _warning(advertised, relays[0].bound, target)


def _leads_to(advertised: str, relay: _Relay, target: str) -> bool:
    """Return whether an advertised address is that of a relay. Names from the network are never resolved."""
    host, port = split_address(advertised)
    listen_host, _ = split_address(relay.listen)
    bound_host, bound_port = split_address(relay.bound)
    _, target_port = split_address(target)
    if port != bound_port:
        return False
    ip = _parse_ip(host)
    bound_ip = ip_address(bound_host)
    if ip is None and host.lower() == listen_host.lower():
        return True
    if ip is None or ip.is_unspecified or bound_ip.is_unspecified:
        # A name or a wildcard may stand for either host, so only the port can tell the relay from the target.
        return port != target_port
    return ip == bound_ip


def _warning(advertised: str, relay: str, target: str) -> str:
    """Return the warning for a target. The untrusted `advertised` is escaped, and kept out of the advice."""
    return (
        f"wire-dump: the node at {target} advertises {advertised!r}, but its relay listens on {relay}.\n"
        "  Unless that address leads to the relay, as with a port mapping, the frames of nodes and clients\n"
        "  that dial it are not shown. These include votes and AppendEntries.\n"
        f"  To see them, {_advice(advertised, relay, target)}\n"
        "  The relay must then keep running for as long as the node advertises it."
    )


def _advice(advertised: str, relay: str, target: str) -> str:
    """Return how to advertise a relay, without suggesting an address that other machines cannot dial."""
    host, port = split_address(relay)
    if ip_address(host).is_unspecified:
        return f"restart the node with --advertise set to an address of this machine and port {port}."
    if _is_loopback(relay) and not (_is_loopback(target) and _is_loopback(advertised)):
        return "give the relay an address that the node's peers can reach, and set --advertise to it."
    return f"restart the node with --advertise {shlex.quote(relay)}"


def _is_loopback(address: str) -> bool:
    """Return whether the host in `address` is `localhost` or a loopback IP address."""
    host, _ = split_address(address)
    ip = _parse_ip(host)
    return host.lower() == "localhost" if ip is None else ip.is_loopback


def _parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Return a host's IP address, or None if the host is a name."""
    try:
        return ip_address(host)
    except ValueError:
        return None

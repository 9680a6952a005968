"""`Connections`: finds the leader for a light client, and keeps one connection to it (spec CLIENT-3, CLIENT-4).

How it works. Each member tells its clients who leads, at once and after each change. While the client has no
leader, or the leader answers no ping, it connects to one member after the other, first to the one that was
named. It keeps these connections, so it hears of an election without asking. When a member says that it leads,
the client closes all others that no call waits on.

What must never happen: a request goes to another cluster than the client's own (spec CLIENT-1).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from casty.base import _protocol as p
from casty.base import platform
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.timer import Timer
from casty.errors import HandshakeError, ProtocolError
from casty.network.address import Address, parse_address
from casty.network.address_book import Dial
from casty.network.cluster_binding import ClusterBinding
from casty.network.connection import LINGER_SECONDS, Connection
from casty.network.dialer import Dialer, attach_protocol, describe_failure
from casty.network.endpoint import Endpoint
from casty.network.handshake import (
    PERMANENT_REFUSALS,
    check_certificate,
    check_hello,
    cluster_mismatch,
    shown_error,
)
from casty.network.options import FRAME_BYTES_MAX
from casty.network.routes import address_of
from casty.network.tls import TLS, Certificates
from casty.raft.types import NodeId
from casty.wire.frames import Frame
from casty.wire.messages import REQUESTS_VERSION, AskResponse, ErrorFrame, Hello, Peers, Ping, Responses

logger = logger_of(__name__)

CHECK_SECONDS: Final = 0.25
"""So often the connections are checked, and one more member is dialled while there is no leader."""

BUSY_PING_SECONDS: Final = 1.0
IDLE_PING_SECONDS: Final = 5.0
"""A silent member is pinged after this time: if a call waits for it, and otherwise."""

SUSPECT_CHECKS: Final = 2
DEAD_CHECKS: Final = 20
"""After so many checks without an answer, the client looks for another leader, and then it disconnects. It
counts checks and not time, because its own event loop may have been blocked."""

LEADERLESS_CHECKS: Final = 4
"""After this many checks without a leader, the client moves on to the next IP address of a seed name."""

RETRY_SECONDS_MIN: Final = 0.05
RETRY_SECONDS_MAX: Final = 1.0
"""The pause before an address is dialled again doubles from the first to the second."""

NO_ADDRESS: Final = "0.0.0.0:9"
"""A hello needs one."""

_ANSWERS: Final = frozenset({p.RESPONSES, p.ASK_RES, p.PEER_LIST, p.PING, p.ERROR})


class Calls(Protocol):
    """The calls that use the connections."""

    def waits_on(self, connection: Connection) -> bool: ...
    def take(self, connection: Connection, message: Responses | AskResponse) -> None: ...
    def connection_ended(self, connection: Connection) -> None: ...
    def follow(self, leader: NodeId | None) -> None: ...


@dataclass(slots=True, eq=False)
class _Place:
    """A seed, or the address of a member."""

    address: Address
    connection: Connection | None = None
    is_dialed: bool = False
    """From the dial to the end of the connection."""
    next_dial: float = 0.0
    pause: float = RETRY_SECONDS_MIN
    is_member: bool = False
    """The node there belongs to the client's cluster."""
    leads: bool = False
    silent_checks: int = 0
    leaderless_checks: int = 0
    trouble: str = ""
    is_refused: bool = False
    """The trouble stays until an operator changes an option."""


class Connections:
    """Owns all connections of one light client."""

    def __init__(self, endpoint: Endpoint, calls: Calls, seeds: Iterable[Address], tls: TLS | None) -> None:
        """Raises ssl.SSLError if a file of `tls` cannot be used."""
        self.leader: Connection | None = None
        self.binding = ClusterBinding()
        self._endpoint = endpoint
        self._calls = calls
        self._log = LimitedLogger(logger, endpoint.log_limiter)
        self._tls = tls
        self._certificates = None if tls is None else Certificates(tls, self._note_certificates)
        self._seeds = tuple(dict.fromkeys(seeds))
        self._places = {address: _Place(address) for address in self._seeds}
        self._connected: dict[Connection, _Place] = {}
        self._named: _Place | None = None
        """Where the leader is, as a member has last said."""
        self._dialer = Dialer()
        self._timer = Timer(self.check)

    def explain(self) -> str:
        """Why there is no leader, for people."""
        return "; ".join(
            ["no leader is known", *(each.trouble for each in self._places.values() if each.trouble)]
        )

    def refusal(self) -> HandshakeError | None:
        """The error if no member is connected, and all seeds and this client refuse each other."""
        seeds = [self._places[address] for address in self._seeds]
        if not any(map(_is_usable, self._connected.values())) and all(place.is_refused for place in seeds):
            return HandshakeError("; ".join(place.trouble for place in seeds))
        return None

    async def close(self) -> None:
        """Closes all connections after their queued frames are sent."""
        self._timer.cancel()
        connections = list(self._connected)
        for connection in connections:
            connection.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_SECONDS):
                for connection in connections:
                    await connection.closed()
        for connection in connections:
            connection.disown()

    # ------------------------------------------------------------------------------------------- the search

    def check(self) -> None:
        """Pings silent members and looks for the leader, now and then regularly."""
        try:
            self._check()
        except Exception as error:
            self._endpoint.crash("the connection check", error)

    def _check(self) -> None:
        now = self._endpoint.loop.time()
        if self._certificates is not None:
            self._certificates.check()
        for connection, place in list(self._connected.items()):
            if self._certificates is not None and (why := self._certificates.distrust(connection.caller)):
                self._note_trouble(place, f"this client leaves {place.address}: {why}", False)
                connection.abort()
            connection.out.check_progress()
            is_awaited = connection.pinged_at is not None or connection.hello is None
            place.silent_checks = place.silent_checks + 1 if is_awaited else 0
            quiet = BUSY_PING_SECONDS if self._calls.waits_on(connection) else IDLE_PING_SECONDS
            if place.silent_checks >= SUSPECT_CHECKS:
                place.trouble = f"{place.address} does not answer"
            if place.silent_checks >= DEAD_CHECKS:
                connection.has_failed = True
                connection.abort()
            elif not is_awaited and now - connection.heard_at >= quiet:
                connection.pinged_at = now
                connection.send(self._endpoint.wire.encode(Ping(id=0, pong=False)))
            self._rotate_seed(connection, place)
        self._search()
        self._timer.set(self._endpoint.loop, now + CHECK_SECONDS)

    def _rotate_seed(self, connection: Connection, place: _Place) -> None:
        """Leave a node that does not lead to a leader, if its seed name has other addresses."""
        if self.leader is not None or not connection.is_open or self._calls.waits_on(connection):
            place.leaderless_checks = 0
            return
        place.leaderless_checks += 1
        is_shared = place.address in self._seeds and self._dialer.has_alternatives(place.address)
        if is_shared and place.leaderless_checks >= LEADERLESS_CHECKS:
            connection.close()

    def _search(self) -> None:
        """Chooses the leader among the connected members. If there is none, it dials one more address."""
        if self._endpoint.is_ending:
            return
        leading = [each for each, place in self._connected.items() if place.leads and _is_usable(place)]
        if leading and self.leader not in leading:
            self.leader = leading[-1]
            name, leader = self._endpoint.known_as, self.leader.node_id
            logger.info("client %s follows %s", name, leader, extra={"node": name, "peer": leader})
            self._calls.follow(self.leader.node_id)
        if leading:
            for connection in self._connected:
                if connection is not self.leader and not self._calls.waits_on(connection):
                    connection.has_failed = True
                    connection.close()
            return
        now = self._endpoint.loop.time()
        due = [place for place in self._places.values() if not place.is_dialed and place.next_dial <= now]
        if place := min(due, key=lambda place: (place is not self._named, place.next_dial), default=None):
            place.is_dialed = True
            self._endpoint.create_task(self._dial(place))

    async def _dial(self, place: _Place) -> None:
        context = self._certificates.for_dialing() if self._certificates is not None else None
        place.trouble = place.trouble or f"{place.address} has not answered yet"
        try:
            transport = await self._dialer.connect(place.address, DEAD_CHECKS * CHECK_SECONDS, context)
            place.connection = Connection(self, Dial(place.address, "actor"))
            attach_protocol(transport, place.connection)
        except (OSError, ValueError) as error:  # ValueError: an invalid host name
            self._note_trouble(place, describe_failure(place.address, error), isinstance(error, ssl.SSLError))
            self._leave(place)

    def _leave(self, place: _Place) -> None:
        jitter = platform.current().random.uniform(0.5, 1.0)  # so that many clients do not return together
        place.next_dial = self._endpoint.loop.time() + place.pause * jitter
        place.pause = min(2 * place.pause, RETRY_SECONDS_MAX)
        place.connection, place.silent_checks = None, 0
        place.leaderless_checks = 0
        place.is_dialed = place.is_member = place.leads = False
        self._search()

    def _note_trouble(self, place: _Place, text: str, is_refused: bool) -> None:
        host = place.connection.peer_host if place.connection is not None else ""
        place.trouble = text
        place.is_refused = is_refused and not self._dialer.has_untried(place.address, host)
        level = logging.WARNING if is_refused else logging.INFO
        self._log.log(level, text, key=("dial", place.address), on_change=True, peer=str(place.address))

    def _note_certificates(self, text: str, is_trouble: bool) -> None:
        level = logging.WARNING if is_trouble else logging.INFO
        self._log.log(level, f"this client {text}", key=("certificates",), on_change=True)

    # ------------------------------------------------------------------------------- events of a connection

    def connection_started(self, connection: Connection) -> None:
        me = self._endpoint.identity
        self._connected[connection] = next(
            each for each in self._places.values() if each.connection is connection
        )
        hello = Hello(me.node_id, me.cluster, me.store_id, me.boot_id, "actor", NO_ADDRESS, 1, member=False)
        connection.send(self._endpoint.wire.encode(hello._replace(light=True, requests=REQUESTS_VERSION)))
        if self._endpoint.is_ending:
            connection.abort()

    def frame_received(self, connection: Connection, frame: Frame) -> None:
        """Raises ProtocolError if the frame ends the connection."""
        wire, place = self._endpoint.wire, self._connected[connection]
        if connection.hello is None and frame.type != p.ERROR:
            self._greet(connection, wire.decode_hello(frame))
            return
        match wire.decode(frame) if frame.type in _ANSWERS else None:
            case Responses() | AskResponse() as answer:
                self._calls.take(connection, answer)
            case Peers() as view:
                self._learn(connection, place, view)
            case Ping(number, False):
                connection.send(wire.encode(Ping(number, pong=True)))
            case ErrorFrame() as said:
                connection.has_failed = True
                text = f"{place.address} refuses this client: {shown_error(said)}"
                self._note_trouble(place, text, said.code in PERMANENT_REFUSALS)
                connection.close()
            case _:
                pass

    def _greet(self, connection: Connection, hello: Hello) -> None:
        if (error := check_hello(hello, self._endpoint.identity, None)) is not None:
            raise error
        if not hello.light:
            raise ProtocolError("VERSION_MISMATCH", "CLIENT-3", f"node {hello.node_id} serves no light clients")
        check_certificate(self._tls, connection, hello)
        connection.open(hello, FRAME_BYTES_MAX)

    def _learn(self, connection: Connection, place: _Place, view: Peers) -> None:
        """Takes what a node says about the members and the leader."""
        hello = connection.hello
        assert hello is not None, "the connection is open"
        place.is_refused, place.pause = False, RETRY_SECONDS_MIN
        if view.cluster_id is None or not hello.member:
            place.trouble = f"node {hello.node_id} is no member of a cluster{' yet' if hello.member else ''}"
            return
        self._check_cluster(place, hello._replace(cluster_id=view.cluster_id))
        members = {hello.node_id: address_of(connection, hello)}
        for node_id, text in view.peers:
            with contextlib.suppress(ValueError):
                members[NodeId(node_id)] = parse_address(text)
        place.is_member, place.leads = True, view.leader == hello.node_id
        place.trouble = "" if view.leader else f"node {hello.node_id} knows no leader"
        if place.leads:  # only the leader's list is the latest
            self._forget_others(members.values())
        elif connection is self.leader:
            self.leader = None
        for address in members.values():
            self._places.setdefault(address, _Place(address))
        if view.leader is not None and view.leader in members:
            self._named = self._places[members[view.leader]]
        self._search()

    def _check_cluster(self, place: _Place, hello: Hello) -> None:
        """Raises ProtocolError if the member belongs to another cluster, which does not replace this one."""
        before, seed = self.binding.cluster_id, place.address if place.address in self._seeds else None
        has_leader = self.leader is not None and _is_usable(self._connected[self.leader])
        if not self.binding.meet(hello, seed, is_dialed=True, has_leader=has_leader):
            raise cluster_mismatch(hello.node_id, hello.cluster_id, before, "CLIENT-1") or AssertionError
        if before is not None and hello.cluster_id is not None and before != hello.cluster_id:
            text = (
                "this client follows the cluster %s at %s, which replaces %s. Its open commands are uncertain"
            )
            fields = {"peer": hello.node_id}
            logger.warning(text, hello.cluster_id.hex(), place.address, before.hex(), extra=fields)
            self.leader = None
            for connection, other in self._connected.items():
                if other is not place:
                    connection.abort()

    def _forget_others(self, members: Iterable[Address]) -> None:
        kept = {*self._seeds, *members}
        self._places = {at: place for at, place in self._places.items() if at in kept or place.is_dialed}

    def close_with_error(self, connection: Connection, fault: ProtocolError) -> None:
        place, connection.has_failed = self._connected[connection], True
        self._note_trouble(
            place, f"this client refuses {place.address}: {fault}", fault.code in PERMANENT_REFUSALS
        )
        connection.close()

    def frame_truncated(self, connection: Connection, what: str) -> None:
        logger.debug("%r: %s", connection, what)

    def peer_stalled(self, connection: Connection) -> None:
        logger.debug("%r does not read", connection)

    def connection_ended(self, connection: Connection) -> None:
        place = self._connected.pop(connection)
        if connection.hello is None or self.leader in (None, connection):
            self._dialer.record_failure(place.address, connection.peer_host)
        if connection.hello is None and not connection.has_failed:
            plain = "is a node; if it uses TLS, this client needs a certificate"
            hint = "trusts this client's certificate" if self._tls else plain
            self._note_trouble(place, f"{place.address} closes the connection: check that it {hint}", False)
        if connection is self.leader:
            self.leader = None
        self._calls.connection_ended(connection)
        self._leave(place)


def _is_usable(place: _Place) -> bool:
    connection = place.connection
    if connection is None or not connection.is_open or not place.is_member:
        return False
    return connection.pinged_at is None or place.silent_checks < SUSPECT_CHECKS

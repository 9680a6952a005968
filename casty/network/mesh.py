"""The connections of one node: it dials, accepts, greets and pings them, and dials again when they are lost.

How it works. Two nodes have one connection for each lane (`actor`, `raft`) and direction. A node sends its own
frames on the connections that it dialed, and its answers on the connection of the question (spec PEER-6). If
it cannot dial the other node, it uses a connection that the other one dialed (spec PEER-13).

A connection passes through these steps:

- `connection_started`: it exists, and is `pending`. If this node dialed, it sends its hello.
- `Handshakes` reads the peer's hello: it accepts it, refuses it, or finds out which process owns a node id.
- `_accept`: it is open. `AddressBook` notes it, and the observers hear of it.
- `_tick`: once a second, it pings silent peers; after five silent seconds the connection ends.
- `connection_ended`: it is gone. `AddressBook` says when to dial again.

What must never happen:

- a frame is handled, or anything but a hello is sent, before the peer's hello is accepted;
- a frame of a client, or any frame under TLS, reaches its handler without passing `AdmissionControl`;
- a mistake of a peer costs more than its connection: no input of a peer may raise an exception here.

`handle` sets a function for each frame type, and subscribers hear of peers that come and go.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Any

from casty.base import _protocol as p
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.node_ids import is_node_id
from casty.base.timer import Timer
from casty.errors import MessageTooLargeError, ProtocolError
from casty.network.address import Address, parse_address
from casty.network.address_book import LANES, AddressBook, Dial
from casty.network.admission import AdmissionControl
from casty.network.connection import Connection
from casty.network.dialer import Dialer, attach_protocol, describe_failure, unconnected
from casty.network.endpoint import TICK_SECONDS
from casty.network.handshake import (
    FAULT_CHARS_MAX,
    ClusterView,
    Handshakes,
    Refusals,
    level_of,
    shown_error,
)
from casty.network.light_clients import FRAME_TYPES, LightClients
from casty.network.listener import Listener
from casty.network.node import Node
from casty.network.observer import MeshObserver
from casty.network.options import JOIN_ONLY, is_loopback, random_from
from casty.network.pings import Pings
from casty.network.roles import MEMBER, OPERATIONS
from casty.network.routes import Routes, address_of, remove_connection
from casty.network.tls import TLS, Certificates
from casty.raft.types import NodeId, ServerId, StoreId
from casty.wire.frames import Frame
from casty.wire.messages import NODE_NAMED, AskResponse, ErrorFrame, Hello, Peer, Peers, Ping

logger = logger_of(__name__)

CONNECT_SECONDS = 5.0
HELLO_SECONDS = 5.0
"""Limits for making a connection, and for the peer's hello (spec HELLO-3)."""

PING_SECONDS = 1.0
DEAD_SECONDS = 5.0
"""A silent connection is pinged every second, and ended after five (spec PEER-9)."""

ONE_WAY_SECONDS = 1.0
"""If a node is connected, but could not be dialed for so long, its own connections are used (spec PEER-13)."""

REDIAL_SECONDS = 0.05
"""Attempts that fail within this time are repeated together, so that many dead addresses cost little (spec
PEER-5)."""

FLAPS_MAX = 10
"""Log lines about one peer that connects and disconnects, before `LogLimiter` leaves them out."""

KEEPS_CONNECTION = frozenset({"BAD_PAYLOAD"})
"""Errors that concern one frame only. The connection stays open."""


type Handler = Callable[[Connection, Any], None]
"""Takes a decoded frame."""


class Mesh:
    """Owns every connection of one node. All of it runs on the node's event loop."""

    address_book: AddressBook
    """Set by `start`, like the next three."""
    refusals: Refusals
    _cluster: ClusterView
    _handshakes: Handshakes

    def __init__(self, node: Node, tls: TLS | None) -> None:
        self.node = node
        self.routes = Routes()
        self.pings = Pings(node)
        self.admission = AdmissionControl(node, self._handle_waiting)
        self.clients = LightClients(node, self._view_for_clients)
        self._log = LimitedLogger(logger, node.log_limiter)
        self.listener: Listener | None = None
        self._observers: list[MeshObserver] = []
        self._handlers: dict[int, Handler] = {
            p.PEER_LIST: self._on_peers,
            p.PING: self._on_ping,
            p.ERROR: self._on_error,
        }
        """The function that handles each frame type, once the peer's hello is accepted."""
        self._tls = tls
        self.certificates: Certificates | None = None
        self._dialer = Dialer()
        self._dial_timer = Timer(self._dial_due)
        self._next_tick = inf
        self._seed_lookups: dict[Address, asyncio.Task[None]] = {}
        node.on_tick(self._search_seeds)
        node.on_tick(self._tick)
        node.on_tick(self._check_certificates)

    def subscribe(self, observer: MeshObserver) -> None:
        self._observers.append(observer)

    def handle(self, handlers: Mapping[int, Handler]) -> None:
        """Sets the functions that get the frames of these types."""
        self._handlers |= handlers

    def handler_of(self, frame_type: int) -> Handler:
        return self._handlers[frame_type]

    # ------------------------------------------------------------------------------- the start and the end

    async def listen(self, address: Address) -> Address:
        """Binds to the address, and returns it with the real port. Raises OSError if that fails."""
        if self._tls is not None:
            self.certificates = Certificates(self._tls, self._on_certificates_changed)
        elif not is_loopback(address.host):
            logger.warning(
                "listening on %s without TLS: anyone who can reach it can join the cluster", address.host
            )
        self.listener = Listener(
            lambda: Connection(self),
            self.admission,
            tls=self.certificates.for_accepting if self.certificates is not None else None,
            tls_seconds=HELLO_SECONDS,
        )
        return await self.listener.listen(address)

    def start(self, cluster: ClusterView) -> None:
        """Begins to accept connections and to dial the seeds."""
        self._cluster = cluster
        self._handshakes = Handshakes(
            self.node,
            self.routes,
            cluster,
            self._tls,
            accept=self._accept,
            refuse=self.close_with_error,
            found_own=self._found_own,
        )
        me, advertise = self.node.identity, self.node.advertise
        random = random_from(self.node.options.random_seed, me.node_id, "attempts")
        self.address_book = AddressBook(
            me.node_id, advertise, self.node.options.seeds, member=me.member, random=random
        )
        others = (seed for seed in self.node.options.seeds if seed != advertise)
        self.refusals = Refusals(others, join_only=me.expected_size == JOIN_ONLY)
        if self.listener is not None:
            self.listener.start()
        self._dial_due()

    async def end(self) -> None:
        """Closes all connections after their queued frames have been sent."""
        self._dial_timer.cancel()
        self.admission.end()
        if self.listener is not None:
            await self.listener.close()
        await self.routes.close(self.clients.connections)

    def _check_certificates(self) -> None:
        """Closes the connections of peers that are no longer trusted (spec HELLO-16)."""
        if self.certificates is None:
            return
        self.certificates.check()
        for connection in [*self.routes.all(), *self.clients.connections]:
            if not connection.is_closed and (why := self.certificates.distrust(connection.caller)):
                self.node.refused["certificate"] += 1
                text = f"closing the connection with {connection.node_id}: {why}"
                self._log.warning(text, key=("distrusted", why))
                connection.abort()

    def _on_certificates_changed(self, text: str, is_problem: bool) -> None:
        if not is_problem:
            self._log.reset("certificates")
        level = logging.WARNING if is_problem else logging.INFO
        self._log.log(level, f"this node {text}", key=("certificates", is_problem), on_change=True)

    # -------------------------------------------------------------------------------------------- dialing

    def keep(self, members: frozenset[ServerId]) -> None:
        """Sets the members of the cluster. Their addresses are dialed for ever."""
        self.address_book.keep(members)
        self._dial_due()

    def redial(self, dial: Dial) -> None:
        """Retry a closed connection without the usual backoff (spec PEER-2)."""
        now = self.node.loop.time()
        self.address_book.skip_backoff(dial, now)
        if not self.node.is_ending:
            self._dial_timer.set(self.node.loop, now)

    def _dial_due(self) -> None:
        """Starts the attempts that are due, and sets the timer for the next."""
        if self.node.is_ending:
            return
        for dial in self.address_book.due(self.node.loop.time()):
            self.node.create_task(self._dial(dial))
        self._dial_timer.set(self.node.loop, self.address_book.next_due())

    async def _dial(self, dial: Dial) -> None:
        """Connects to the host's address that answers first."""
        context = self.certificates.for_dialing() if self.certificates is not None else None
        try:
            transport = await self._dialer.connect(dial.address, CONNECT_SECONDS, context, dial.via)
            attach_protocol(transport, Connection(self, dial))
        except (OSError, ValueError) as error:  # ValueError: an invalid host name
            self._on_failed_dial(dial, error)

    def _on_failed_dial(self, dial: Dial, error: Exception) -> None:
        where = dial.address
        level, said = (
            logging.WARNING if isinstance(error, ssl.SSLError) else logging.INFO,
            describe_failure(where, error),
        )
        if self.address_book.is_permanent(where):
            self.refusals.record_problem(where, said)
            self._log.log(level, said, key=("dial", where), on_change=True, peer=str(where))
        else:
            logger.debug("%s", said, extra={"peer": str(where)})
        self._fail_dial(dial)
        self._dial_soon()
        for observer in self._observers:
            observer.dial_failed()
            if isinstance(error, ConnectionError):
                observer.dial_refused(dial)
        if isinstance(error, ssl.SSLCertVerificationError):
            why = f"its certificate is not trusted: {error.verify_message}"
            self._record_refusal(dial, "CERTIFICATE_MISMATCH", why)

    def _fail_dial(self, dial: Dial) -> None:
        """Notes a failed attempt. If the node there has dialed this one, that connection may now be used."""
        self.address_book.failed(dial, self.node.loop.time())
        for node_id in dict.fromkeys(who for who, _ in self.routes.accepted):
            if self.address_book.address_of(node_id) == dial.address:
                self._go_reverse(node_id)

    @property
    def has_untried_seeds(self) -> bool:
        """Whether no leader is known, and a seed name has an IP address that may still lead to one."""
        shared = filter(self._dialer.has_alternatives, self.address_book.seeds)
        return self._cluster.leader_id is None and any(self._dialer.has_untried(seed, "") for seed in shared)

    def _search_seeds(self) -> None:
        """Dial every address of the seed names while no leader is known (spec PEER-2).

        With one connection per name, nodes that quota a name could pair off and never find the rest.
        """
        if self._cluster.leader_id is not None:
            self.address_book.forget_alternatives()
            return
        for seed in self.address_book.reached_names():
            if seed not in self._seed_lookups or self._seed_lookups[seed].done():
                self._seed_lookups[seed] = self.node.create_task(self._find_alternatives(seed))

    async def _find_alternatives(self, seed: Address) -> None:
        try:
            targets = await self._dialer.resolve(seed)
        except OSError as error:
            logger.debug("%s", describe_failure(seed, error), extra={"peer": str(seed)})
            return
        dialed = self.routes.dialed.values()
        connected = {Address(each.peer_host, each.dial.address.port) for each in dialed if each.dial}
        self.address_book.set_alternatives(seed, unconnected(targets, connected))
        self._dial_due()

    def _dial_soon(self) -> None:
        soon = self.node.loop.time() + REDIAL_SECONDS
        if soon < self._dial_timer.when and not self.node.is_ending:
            self._dial_timer.set(self.node.loop, soon)

    # -------------------------------------------------------------------------------------------- greeting

    def connection_started(self, connection: Connection) -> None:
        """A connection is made, but its peer is not known yet. If this node dialed, it says hello."""
        if self.node.is_ending or connection.is_closed:
            connection.abort()
            return
        if connection.dial is not None and self._drop_alias(connection, connection.dial):
            return
        self.routes.pending.add(connection)
        self.node.loop.call_later(HELLO_SECONDS, self._give_up_on, connection)
        if connection.dial is not None:
            connection.send(self._handshakes.hello(connection.dial.lane))

    def _drop_alias(self, connection: Connection, dial: Dial) -> bool:
        """Abort a dial that reached the same socket as an open connection, and return whether it did.

        A hello would make the peer close the open connection (spec PEER-7).
        """
        for (node_id, lane), other in self.routes.dialed.items():
            if lane != dial.lane or not other.is_open or other.dial == dial:
                continue
            if not connection.leads_to_same(other):
                continue
            if self.address_book.is_untrusted(dial):
                self._drop_address(connection, dial)
                return True
            if lane == "actor" and dial.address.is_name and dial.address in self.address_book.seeds:
                self.address_book.led_to(node_id, dial)
                self.refusals.forget(dial.address)
                connection.has_failed = True  # the missing hello needs no warning
                connection.abort()
                return True
        return False

    def _drop_address(self, connection: Connection, dial: Dial) -> None:
        """Ends a dial that has led to another node than the one that was meant (spec PEER-4)."""
        logger.debug("%s is the address of another node", dial.address, extra={"peer": connection.peer})
        self.address_book.forget_address(dial.address)
        connection.abort()

    def _give_up_on(self, connection: Connection) -> None:
        if connection in self.routes.pending and connection not in self.routes.in_id_conflict:
            text = f"no hello within {HELLO_SECONDS:g} s"
            self.close_with_error(connection, ProtocolError("HELLO_TIMEOUT", "HELLO-3", text))

    def _found_own(self, address: Address) -> None:
        text = f"{address} is this node's own address"
        self._log.info(text, key=("own", address), on_change=True)
        self.address_book.found_self(address)

    def _accept(self, connection: Connection, hello: Hello) -> None:
        """Opens the connection: the peer's hello is accepted."""
        loop, dial = self.node.loop, connection.dial
        if (
            dial is not None
            and address_of(connection, hello) != dial.address
            and not self.address_book.may_answer(hello.node_id, dial)
        ):
            self._drop_address(connection, dial)
            return
        self.routes.pending.discard(connection)
        self.admission.open(connection, is_member=hello.member and not hello.light)
        if hello.light:
            self.clients.accept(connection, hello, self._handshakes.hello(hello.lane, light=True))
            return
        connection.open(hello, self.node.options.max_frame_size)
        connection.server = ServerId(hello.node_id, StoreId(hello.store_id))
        self.address_book.record_hello(
            hello.node_id, address_of(connection, hello), member=hello.member, now=loop.time()
        )
        table = self.routes.accepted if connection.dial is None else self.routes.dialed
        lane = hello.lane if connection.dial is None else connection.dial.lane
        older = table.get((hello.node_id, lane))
        table[hello.node_id, lane] = connection
        if older is not None:
            older.close()  # spec PEER-7
        if connection.dial is None:
            connection.send(self._handshakes.hello(hello.lane))
        else:
            self.address_book.opened(hello.node_id, connection.dial, loop.time())
        connection.send(self._peers_known())
        if older is not None:
            self._leave_reverse(older)
        if hello.member:
            self.address_book.arrived(connection.server)
        for observer in self._observers:
            observer.peer_up(connection)
        self.refusals.forget_stale(
            connection.node_id, str(connection.dial.address) if connection.dial is not None else ""
        )
        if connection.dial is None:
            self.await_dial(connection.node_id)
        else:
            self.refusals.forget(connection.dial.address)
            self._log.reset("dial", connection.dial.address)
            self._announce_route(connection, lane)
        text = f"{'accepted' if connection.dial is None else 'reached'} node {connection.node_id} ({lane} lane)"
        self._log.info(text, key=("open", text), burst=FLAPS_MAX, peer=connection.peer)
        self._dial_due()

    def _peers_known(self) -> bytes:
        """A PEER_LIST with the nodes that can be reached, or with as many as fit into a frame (spec PEER-1)."""
        connected = {connection.node_id for connection in self.routes.all() if connection.is_open}
        recommended = self.address_book.recommended(connected)
        known = tuple(Peer(who, str(address)) for who, address in recommended)
        me, cluster = self.node.identity.node_id, self._cluster
        state = cluster.cluster_id, cluster.leader_id, cluster.readable_commands  # perhaps newer than the hello
        while True:
            try:
                return self.node.wire.encode(Peers(me, known, None, *state))
            except MessageTooLargeError:  # an empty list fits every frame, so this ends
                known = known[: len(known) * 3 // 4]

    def _view_for_clients(self) -> Peers:
        """A PEER_LIST with the other members and the leader (spec CLIENT-4)."""
        me, cluster = self.node.identity.node_id, self._cluster
        addresses = {who: self.address_book.address_of(who) for who in cluster.member_ids if who != me}
        members = tuple(Peer(who, str(address)) for who, address in addresses.items() if address is not None)
        return Peers(me, members, None, cluster.cluster_id, cluster.leader_id)

    # ------------------------------------------------------------------------------------- one-way dialing

    def _go_reverse(self, node_id: NodeId) -> None:
        """PEER-13: uses connections that the other node dialed if this node cannot dial it."""
        self.routes.dial_limits.pop(node_id, None)
        for lane in LANES:
            connection = self.routes.reverse_to(node_id, lane)
            if connection is None or self.routes.to(node_id, lane) is not None or self.node.is_ending:
                continue
            if lane == "raft" and not (
                self.node.identity.member and connection.hello and connection.hello.member
            ):
                continue
            self.routes.reverse[node_id, lane] = connection
            level = logging.INFO if connection.hello is not None and connection.hello.member else logging.DEBUG
            text = f"node {node_id} cannot be dialed: frames for it go on a connection that it dialed"
            self._log.log(level, text, key=("reverse", node_id), peer=node_id)
            self._announce_route(connection, lane)

    def await_dial(self, node_id: NodeId) -> None:
        """Gives this node ONE_WAY_SECONDS to dial that one, from its last accepted or lost connection on."""
        if (timer := self.routes.dial_limits.get(node_id)) is not None:
            timer.cancel()
        limit = self.node.loop.call_later(ONE_WAY_SECONDS, self._go_reverse, node_id)
        self.routes.dial_limits[node_id] = limit

    def _leave_reverse(self, connection: Connection) -> None:
        """Replaces a connection that has ended by another one that the same node dialed."""
        for lane in LANES:
            if remove_connection(self.routes.reverse, (connection.node_id, lane), connection):
                self._go_reverse(connection.node_id)
        if self.routes.of(connection.node_id):
            self.await_dial(connection.node_id)
        for observer in self._observers:
            observer.route_lost(connection.node_id)

    def _announce_route(self, connection: Connection, lane: str) -> None:
        for observer in self._observers:
            observer.route_opened(connection, lane)

    # ----------------------------------------------------------------------------------------------- frames

    def frame_received(self, connection: Connection, frame: Frame) -> None:
        """Gives a frame to its handler. Raises ProtocolError if the frame ends the connection."""
        if connection.hello is None:
            if frame.type == p.ERROR:
                self._on_refusal(connection, frame)
            else:
                self._handshakes.read(connection, frame)
            return
        handler = self._handlers.get(frame.type)
        if handler is None or (connection.server is None and frame.type not in FRAME_TYPES):
            self._skip(connection, frame.type)
            return
        try:
            if frame.type in NODE_NAMED and frame.name != connection.node_id:
                text = f"a frame of {frame.name!r:.80} on the connection of {connection.node_id}"
                raise ProtocolError("IDENTITY_CHANGED", "HELLO-8", text)
            if connection.is_limited:
                self.admission.pass_on(connection, frame, handler)
            elif connection.caller is None and frame.name not in OPERATIONS:
                handler(connection, self.node.wire.decode(frame))
            elif (message := self.admission.admit(connection, frame)) is not None:
                handler(connection, message)
        except ProtocolError as fault:
            if fault.code not in KEEPS_CONNECTION:
                raise
            self._complain(connection, fault, about=fault.rule, silently=frame.type == p.ERROR)
            if fault.rule == "PAYLOAD-6":
                self._answer_ask(connection, frame, fault)

    def _handle_waiting(self, connection: Connection, frame: Frame) -> None:
        """Handles a frame that `AdmissionControl` has let wait."""
        try:
            if not connection.is_closed:
                self.frame_received(connection, frame)
        except ProtocolError as fault:
            self.close_with_error(connection, fault)

    def _answer_ask(self, connection: Connection, frame: Frame, fault: ProtocolError) -> None:
        """Answers an ask whose message is nested too deep. Otherwise the asker would wait until its timeout
        (spec MSG-3)."""
        number = self.node.wire.ask_id(frame) if frame.type == p.ASK_REQ else None
        if number is not None:
            response = AskResponse(number, code="BAD_MESSAGE", error_type="SerializationError", text=fault.text)
            connection.send(self.node.wire.encode(response))

    def _skip(self, connection: Connection, kind: int) -> None:
        """Skips a frame of an unknown type. The peer gets one ERROR for each type (spec FRAME-6, FRAME-7)."""
        about = f"type {kind}"
        if kind != p.HEARTBEAT and about not in connection.complaints:
            self._complain(
                connection, ProtocolError("UNKNOWN_FRAME_TYPE", "FRAME-6", f"frame type {kind}"), about
            )

    def _complain(
        self, connection: Connection, fault: ProtocolError, about: str, *, silently: bool = False
    ) -> None:
        """Answers a wrong frame with ERROR; a wrong ERROR gets no answer (spec ERROR-1).

        The log has one line of each kind, however often the peer repeats the mistake.
        """
        if about not in connection.complaints:
            connection.complaints.add(about)
            subject = ("mistake", connection.node_id, fault.code, about)
            self._log.warning(f"node {connection.node_id}: {fault}", key=subject, peer=connection.peer)
        else:
            logger.debug("node %s: %s", connection.node_id, fault, extra={"peer": connection.peer})
        if not silently:
            connection.send(self.node.wire.encode_error(fault))

    def _on_peers(self, connection: Connection, message: Peers) -> None:
        for observer in self._observers:
            observer.peers_listed(connection, message)
        if message.leader is not None:
            self.address_book.is_up(message.leader, self.node.loop.time())
        self.learn(message.peers)

    def learn(self, peers: Iterable[tuple[str, str]]) -> None:
        """Dials the nodes of these ids and addresses, unless it is connected with them."""
        now = self.node.loop.time()
        for node_id, text in peers:
            try:
                address = parse_address(text)
            except ValueError as error:
                logger.debug("node %s has an invalid address: %s", node_id, error, extra={"peer": node_id})
                continue
            if is_node_id(node_id):
                self.address_book.learn(NodeId(node_id), address, now)
        self._dial_due()

    def _on_ping(self, connection: Connection, message: Ping) -> None:
        if message.pong:
            self.pings.on_pong(connection, message.id)
        else:
            connection.send(self.node.wire.encode(Ping(message.id, pong=True)))

    # ------------------------------------------------------------------------------------- faults and losses

    def _on_error(self, connection: Connection, message: ErrorFrame) -> None:
        text = f"node {connection.node_id} says: {shown_error(message)}"
        if connection.is_new(text):
            self._log.warning(text, key=("said", text), peer=connection.peer)
        else:
            logger.debug("%s", text, extra={"peer": connection.peer})
        if message.code == "STALE_DATA" and connection.hello is not None and connection.hello.member:
            self._on_stale_data(connection.node_id, message.text)

    def _on_refusal(self, connection: Connection, frame: Frame) -> None:
        """The peer rejected our hello with ERROR. An ERROR is not answered (spec ERROR-1)."""
        said = self._refusal_in(frame)
        where = connection.location
        text = f"{where} refuses this node: {shown_error(said) if said else 'it gives no reason'}"
        connection.has_failed = True
        self.refusals.record_problem(where, text)
        code = said.code if said is not None else ""
        self._log.log(level_of(code), text, key=("dial", where, code), peer=connection.peer)
        if connection.dial is not None and code == "SELF_CONNECTION":
            self._found_own(connection.dial.address)  # through a proxy, only the peer's ERROR shows it
        connection.close()
        if said is None or (self._tls is not None and connection.identify().role < MEMBER):
            return  # only a member can say that this node's data is stale
        if code == "STALE_DATA" and connection.dial is not None:
            self._on_stale_data(str(connection.dial.address), said.text)
        else:
            self._record_refusal(connection.dial, code, said.text, connection.peer_host)

    def _refusal_in(self, frame: Frame) -> ErrorFrame | None:
        """The content of an ERROR frame; None if it is malformed."""
        try:
            said = self.node.wire.decode(frame)
        except ProtocolError:
            return None
        return said if isinstance(said, ErrorFrame) else None

    def _on_stale_data(self, who: str, text: str) -> None:
        """A peer reports that this node's data directory is an older copy. The node continues, because the peer
        may be wrong. Its operator must check (spec HELLO-11)."""
        if not self.node.identity.member:
            return
        if (line := self.refusals.record_stale(who, text)) is not None:
            logger.error("%s: %s", self.node.known_as, line)
        self._announce_refusal()

    def _record_refusal(self, dial: Dial | None, code: str, text: str, host: str = "") -> None:
        """Record a refusal at the IP address `host`. It counts for a name once all its addresses failed."""
        if dial is not None and dial.via is None and not self._dialer.has_untried(dial.address, host):
            self.refusals.record(dial.address, code, text)
            self._announce_refusal()

    def _announce_refusal(self) -> None:
        for observer in self._observers:
            observer.refused()

    def close_with_error(self, connection: Connection, fault: ProtocolError) -> None:
        """Ends a connection whose peer broke a rule. The node continues (spec ERROR-2, ERROR-3)."""
        where, connection.has_failed = connection.location, True
        if fault.code == "CERTIFICATE_MISMATCH":
            self.node.refused["role" if fault.rule == "HELLO-14" else "certificate"] += 1
        said = ErrorFrame(fault.code, fault.rule, fault.text[:FAULT_CHARS_MAX])
        peer = connection.node_id or where or "an unknown peer"
        text = f"closing the connection with {peer}: {shown_error(said)}"
        if connection.hello is None:
            self.refusals.record_problem(where, f"this node refuses {where}: {shown_error(said)}")
        about = ("dial", where) if connection.dial is not None else ("closing", where)
        self._log.log(level_of(fault.code), text, key=(*about, fault.code), peer=connection.peer)
        connection.send(self.node.wire.encode(said))
        connection.close()
        if connection.hello is None or fault.code == "VERSION_MISMATCH":  # PEER-16 finds that after the hello
            self._record_refusal(connection.dial, fault.code, fault.text, connection.peer_host)

    def frame_truncated(self, connection: Connection, what: str) -> None:
        """Logs a connection that ended in the middle of a frame."""
        self._log.info(f"{connection!r}: {what}", key=("cut", connection.location), peer=connection.peer)

    def peer_stalled(self, connection: Connection) -> None:
        """MSG-10: logs that the connection ends because the peer does not read the answers to its asks."""
        text = f"{connection!r} does not read: {connection.out.backlog:,} unsent bytes; closing it"
        self._log.warning(text, key=("unread", connection.node_id), peer=connection.peer)

    def connection_ended(self, connection: Connection) -> None:
        """Removes a connection that has ended. If this node dialed it, it dials again."""
        self.routes.pending.discard(connection)
        self.clients.connections.discard(connection)
        self.admission.leave(connection)
        now = self.node.loop.time()
        if connection.hello is None or connection.server is None:
            if connection.dial is not None:
                self._report_missing_hello(connection, connection.dial)
                self._dialer.record_failure(connection.dial.address, connection.peer_host)
                self._fail_dial(connection.dial)
                if not connection.has_failed:
                    for observer in self._observers:
                        observer.dial_refused(connection.dial)
        elif connection.dial is None:
            remove_connection(self.routes.accepted, (connection.node_id, connection.hello.lane), connection)
        elif remove_connection(self.routes.dialed, (connection.node_id, connection.dial.lane), connection):
            self.address_book.closed(connection.node_id, connection.dial, now)
        if connection.server is not None and not any(
            other.server == connection.server for other in self.routes.all()
        ):
            self.address_book.departed(connection.server, now)
            text = f"lost node {connection.node_id}"
            self._log.info(text, key=("open", text), burst=FLAPS_MAX, peer=connection.peer)
        if connection.server is not None:
            self._leave_reverse(connection)
        self._dial_soon()
        self.pings.connection_ended(connection)
        for observer in self._observers:
            observer.connection_ended(connection)

    def _report_missing_hello(self, connection: Connection, dial: Dial) -> None:
        """Logs a dialed connection that ended without a hello and without an ERROR."""
        if connection.has_failed or not self.address_book.is_permanent(dial.address) or self.node.is_ending:
            return
        if self.address_book.has_skipped_backoff(dial):
            return  # a dying process may close its listener last, which is no configuration mistake
        if self.certificates is not None:
            hint = f"check that it trusts this node's certificate. {connection.cause or ''}".rstrip()
        else:
            hint = "check that a node listens there; if it uses TLS, this side needs a certificate"
        text = f"{dial.address} closes the connection without a hello: {hint}"
        self.refusals.record_problem(dial.address, text)
        self._log.warning(text, key=("dial", dial.address), on_change=True, peer=connection.peer)

    def _tick(self) -> None:
        """Pings silent peers, and ends the connections of those that stay silent. Runs once a second."""
        now = self.node.loop.time()
        blocked, self._next_tick = now - self._next_tick, now + TICK_SECONDS
        ping = self.node.wire.encode(Ping(id=0, pong=False))  # `Pings` uses the other numbers
        for connection in self.routes.all():
            if not connection.is_open:
                continue
            connection.out.check_progress()
            self.address_book.record_contact(connection.node_id, now)
            silent = now - connection.heard_at
            if connection.pinged_at is not None and blocked > TICK_SECONDS:
                connection.pinged_at += blocked  # the answer may wait unread
            if connection.pinged_at is not None and now - connection.pinged_at >= DEAD_SECONDS - PING_SECONDS:
                text = f"node {connection.node_id} has been silent for {silent:.1f} s"
                about = ("silent", connection.node_id)
                self._log.warning(text, key=about, burst=FLAPS_MAX, peer=connection.peer)
                connection.abort()
            elif silent >= PING_SECONDS:
                # The time counts from the ping, because this node itself may have been blocked until now.
                connection.pinged_at = connection.pinged_at or now
                connection.send(ping)
        self._dial_due()

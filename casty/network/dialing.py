"""Dials the addresses that the `AddressBook` says are due, and records how each attempt failed."""

import asyncio
import logging
import ssl
from collections.abc import Callable, Sequence

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.timer import Timer
from casty.network.address_book import AddressBook, Dial
from casty.network.connection import Connection
from casty.network.dialer import Dialer, attach_protocol, describe_failure, unconnected
from casty.network.handshake import (
    ClusterView,
    Refusals,
)
from casty.network.observer import MeshObserver
from casty.network.routes import Routes
from casty.network.tls import Certificates
from casty.node.address import Address
from casty.node.node import Node
from casty.raft.types import NodeId, ServerId

logger = logger_of(__name__)

CONNECT_SECONDS = 5.0
"""The timeout for connecting (spec HELLO-3)."""

REDIAL_SECONDS = 0.05
"""Dials that fail within this window are rescheduled together, to keep dead addresses cheap (spec PEER-5)."""


class Dialing:
    """Opens a node's outgoing connections.

    `new_connection` builds the protocol for a dial that has connected. `on_undialable` is called for a peer
    that cannot be dialed, but has an incoming connection.
    """

    def __init__(
        self,
        node: Node,
        cluster: ClusterView,
        routes: Routes,
        address_book: AddressBook,
        refusals: Refusals,
        certificates: Certificates | None,
        observers: Sequence[MeshObserver],
        *,
        new_connection: Callable[[Dial], Connection],
        on_undialable: Callable[[NodeId], None],
    ) -> None:
        self._node = node
        self._cluster = cluster
        self._routes = routes
        self._address_book = address_book
        self._refusals = refusals
        self._certificates = certificates
        self._observers = observers
        self._new_connection = new_connection
        self._on_undialable = on_undialable
        self._log = LimitedLogger(logger, node.log_limiter)
        self.dialer = Dialer()
        self._dial_timer = Timer(self.dial_due)
        self._seed_lookups: dict[Address, asyncio.Task[None]] = {}

    def stop(self) -> None:
        """Start no further dials."""
        self._dial_timer.cancel()

    def record_failed_handshake(self, dial: Dial, host: str) -> None:
        """Record that a dial reached the IP address `host`, but ended before a hello was accepted."""
        self.dialer.record_failure(dial.address, host)
        self._fail_dial(dial)

    def keep(self, members: frozenset[ServerId]) -> None:
        """Set the cluster members, which are redialed indefinitely."""
        self._address_book.keep(members)
        self.dial_due()

    def redial(self, dial: Dial) -> None:
        """Retry a closed connection without the usual backoff (spec PEER-2)."""
        now = self._node.loop.time()
        self._address_book.skip_backoff(dial, now)
        if not self._node.is_ending:
            self._dial_timer.set(self._node.loop, now)

    def dial_now(self, node_id: NodeId) -> None:
        """Dial a node that is not connected, without waiting for its backoff."""
        self._address_book.make_due(node_id, self._node.loop.time())
        self.dial_due()

    def dial_due(self) -> None:
        """Start the dials that are due, and set the timer for the next one."""
        if self._node.is_ending:
            return
        for dial in self._address_book.due(self._node.loop.time()):
            self._node.create_task(self._dial(dial))
        self._dial_timer.set(self._node.loop, self._address_book.next_due())

    def dial_soon(self) -> None:
        """Start the dials that are due a moment from now, after a failure or a closed connection."""
        soon = self._node.loop.time() + REDIAL_SECONDS
        if soon < self._dial_timer.when and not self._node.is_ending:
            self._dial_timer.set(self._node.loop, soon)

    async def _dial(self, dial: Dial) -> None:
        context = None
        if self._certificates is not None:
            context = self._certificates.for_dialing()
        try:
            transport = await self.dialer.connect(dial.address, CONNECT_SECONDS, context, dial.via)
            attach_protocol(transport, self._new_connection(dial))
        except (OSError, ValueError) as error:  # ValueError: an invalid host name
            self._on_failed_dial(dial, error)

    def _on_failed_dial(self, dial: Dial, error: Exception) -> None:
        where = dial.address
        level = logging.WARNING if isinstance(error, ssl.SSLError) else logging.INFO
        problem = describe_failure(where, error)
        if self._address_book.is_permanent(where):
            self._refusals.record_problem(where, problem)
            self._log.log(level, problem, key=("dial", where), on_change=True, peer=str(where))
        else:
            logger.debug("%s", problem, extra={"peer": str(where)})
        self._fail_dial(dial)
        self.dial_soon()
        for observer in self._observers:
            observer.dial_failed()
            if isinstance(error, ConnectionError):
                observer.dial_refused(dial)
        if isinstance(error, ssl.SSLCertVerificationError):
            why = f"its certificate is not trusted: {error.verify_message}"
            self.record_refusal(dial, "CERTIFICATE_MISMATCH", why)

    def _fail_dial(self, dial: Dial) -> None:
        """Record a failed dial, and fall back to the peer's incoming connection if there is one."""
        self._address_book.failed(dial, self._node.loop.time())
        for node_id in dict.fromkeys(who for who, _ in self._routes.accepted):
            # No fallback is needed while another dial is open, as it is after a duplicate (spec PEER-24).
            has_outgoing = (node_id, dial.lane) in self._routes.dialed
            if self._address_book.address_of(node_id) == dial.address and not has_outgoing:
                self._on_undialable(node_id)

    @property
    def has_untried_seeds(self) -> bool:
        """Whether the leader is still unknown and a seed's host name has IP addresses left to try."""
        shared = filter(self.dialer.has_alternatives, self._address_book.seeds)
        return self._cluster.leader_id is None and any(self.dialer.has_untried(seed, "") for seed in shared)

    def search_seeds(self) -> None:
        """While no leader is known, dial every IP address that the seeds resolve to (spec PEER-2).

        If each node dialed only one address per host name, nodes that share a name could connect in pairs
        and never find the others.
        """
        if self._cluster.leader_id is not None:
            self._address_book.forget_alternatives()
            return
        for seed in self._address_book.reached_names():
            if seed not in self._seed_lookups or self._seed_lookups[seed].done():
                self._seed_lookups[seed] = self._node.create_task(self._find_alternatives(seed))

    async def _find_alternatives(self, seed: Address) -> None:
        try:
            targets = await self.dialer.resolve(seed)
        except OSError as error:
            logger.debug("%s", describe_failure(seed, error), extra={"peer": str(seed)})
            return
        dialed = self._routes.dialed.values()
        connected = {Address(each.peer_host, each.dial.address.port) for each in dialed if each.dial}
        self._address_book.set_alternatives(seed, unconnected(targets, connected))
        self.dial_due()

    def is_connecting(self, node_id: NodeId) -> bool:
        """Return whether a route for actor messages to a node that has none may be about to open.

        Retries of a failed dial do not count, because they would hold up every sender to a stopped node.
        """
        if self._routes.reverse_to(node_id, "actor") is not None:
            # Within ONE_WAY_SECONDS, this node dials back or falls back to that connection (spec PEER-13).
            return True
        return self._address_book.is_being_reached(node_id) or self._address_book.is_reaching_seeds

    def record_refusal(self, dial: Dial | None, code: str, text: str, host: str = "") -> None:
        """Record that the handshake with the IP address `host` was rejected.

        For a host name, the rejection is recorded only after all of the name's IP addresses have failed.
        """
        if dial is not None and dial.via is None and not self.dialer.has_untried(dial.address, host):
            self._refusals.record(dial.address, code, text)
            for observer in self._observers:
                observer.refused()

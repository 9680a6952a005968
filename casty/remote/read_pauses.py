"""Tells peers why this node has stopped reading them, and breaks deadlocks between nodes (spec MSG-19).

A node *pauses* a connection when the messages from it have overfilled a mailbox (see `casty.network.excess`).
Two nodes deadlock if each has paused the other for an actor that is itself waiting to send. No timeout can tell
that from a slow receiver, and reading on for a slow receiver would let its mailbox grow without a limit.

Instead, on each connection that it has paused, a node reports the *blockers*: its own actor with the
full mailbox and, if that actor is waiting to send, the blockers that it has heard of from the receiver. A
node that finds its own actor in a report has found a cycle. It reads on until that actor takes another message.
"""

import asyncio
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.text import printable
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.observer import MeshObserver
from casty.node.node import Node
from casty.runtime.cell import Cell
from casty.runtime.deadlocks import AnyTask, awaited_by
from casty.wire.messages import BLOCKERS_MAX, Blocker, Peers

logger = logger_of(__name__)

DELAY_SECONDS: Final = 3.0
"""A pause counts as a delay once a frame has waited this long. Ordinary backpressure holds frames briefly."""


@dataclass(slots=True)
class _Pause:
    """A peer's pause of one of this node's connections."""

    blockers: tuple[Blocker, ...]
    queued_bytes: int
    """A position in the connection's output that the peer has yet to reach."""
    queued_at: float
    """When the output was at that position."""


class ReadPauses(MeshObserver):
    """Exchanges reports on paused connections with the peers, and lifts a pause that closes a cycle."""

    def __init__(self, node: Node, mesh: Mesh) -> None:
        self.delays: Mapping[str, str] = {}
        """The actor for which each peer is delaying this node's frames, by node id. Any thread may read it."""
        self.find_distributed: Callable[[str], Cell | None] = lambda address: None
        """Returns this node's instance of a distributed actor, which the registry does not know by address."""
        self._node = node
        self._mesh = mesh
        self._log = LimitedLogger(logger, node.log_limiter)
        self._heard: dict[Connection, _Pause] = {}
        self._reported: dict[Connection, tuple[Blocker, ...]] = {}
        self._senders: dict[AnyTask | None, Callable[[], Connection | None]] = {}
        """The tasks that are waiting to send, each with the function that returns its connection."""
        mesh.subscribe(self)
        node.on_tick(self._report_pauses)
        node.on_tick(self._measure_delays)

    @contextmanager
    def waiting_to_send(self, route: Callable[[], Connection | None]) -> Generator[None]:
        """Record that the current task cannot continue until the peer reads the connection `route()`."""
        task = asyncio.current_task()
        self._senders[task] = route
        try:
            yield
        finally:
            del self._senders[task]

    def blocker_of(self, connection: Connection) -> str | None:
        """Return the actor for which the peer has paused a connection, if it has reported one."""
        pause = self._heard.get(connection)
        return None if pause is None else printable(pause.blockers[0].actor)

    def peers_listed(self, connection: Connection, message: Peers) -> None:
        if message.paused_by is None:
            return
        if not message.paused_by:
            self._heard.pop(connection, None)
        elif connection in self._heard:
            self._heard[connection].blockers = message.paused_by
        else:
            self._heard[connection] = _Pause(
                message.paused_by, connection.out.queued_bytes, self._node.loop.time()
            )
        if any(route() is connection for route in self._senders.values()):
            self._report_pauses()  # at one hop per tick, the senders of a long cycle would time out first

    def connection_ended(self, connection: Connection) -> None:
        self._heard.pop(connection, None)
        self._reported.pop(connection, None)

    def _report_pauses(self) -> None:
        """Lift each pause that closes a cycle, and tell the peers what has changed about the others."""
        reports: dict[Connection, tuple[Blocker, ...]] = {}
        for connection, actors in self._mesh.excess.paused().items():
            if connection.server is None:
                continue  # a light client runs no actors, and expects only the members in a PEER_LIST
            own = [Blocker(self._node.identity.node_id, actor) for actor in actors]
            awaited = self._blockers_of(actors)
            # A peer outside the cycle stays paused, or it could fill the mailbox while the cycle is stuck.
            is_peer_in_cycle = any(each.node_id == connection.node_id for each in awaited)
            is_deadlock = is_peer_in_cycle and not awaited.isdisjoint(own)
            if is_deadlock and self._mesh.excess.break_deadlock(connection, actors):
                self._warn_of_deadlock(connection, awaited)
            else:
                reports[connection] = (own[0], *sorted(awaited - {own[0]}))[:BLOCKERS_MAX]
        for connection in self._reported | reports:
            if reports.get(connection) != self._reported.get(connection):
                self._mesh.report_pause(connection, reports.get(connection, ()))
        self._reported = reports

    def _blockers_of(self, actors: list[str]) -> set[Blocker]:
        """Return the other nodes' blockers that these actors wait for, or none if any of them can run.

        An actor that can run will make room in its mailbox, which may end the pause without any help.
        """
        blockers: set[Blocker] = set()
        for actor in actors:
            pause = self._awaited_pause(actor)
            if pause is None:
                return set()
            blockers.update(pause.blockers)
        return blockers

    def _awaited_pause(self, actor: str) -> _Pause | None:
        """Return the pause that keeps an actor's handler waiting, directly or through other local actors."""
        cell = self._node.registry.find(actor) or self.find_distributed(actor)
        if cell is None or cell.task is None:
            return None
        route = self._senders.get(awaited_by(cell.task)[-1])
        connection = None if route is None else route()
        return None if connection is None else self._heard.get(connection)

    def _warn_of_deadlock(self, connection: Connection, cycle: set[Blocker]) -> None:
        names = ", ".join(printable(f"{each.actor} on {each.node_id}") for each in sorted(cycle))
        text = (
            f"the actors {names} wait for space in each other's mailboxes; to avoid a deadlock, this node "
            f"accepts messages from node {connection.node_id} over the limit"
        )
        self._log.warning(text, key=("deadlock", connection.node_id), peer=connection.peer)

    def _measure_delays(self) -> None:
        now = self._node.loop.time()
        delays: dict[str, str] = {}
        for connection, pause in self._heard.items():
            if connection.deliveries.confirmed_bytes >= pause.queued_bytes:
                pause.queued_bytes = connection.out.queued_bytes
                pause.queued_at = now
            elif now - pause.queued_at >= DELAY_SECONDS:
                delays[connection.node_id] = printable(pause.blockers[0].actor)
        self.delays = delays

"""Lookups of actors by name: this node asks all other nodes at once, and answers their lookups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import chain, repeat
from typing import NamedTuple

from casty.base import _protocol as p
from casty.base.containers import OrderedSet
from casty.base.futures import fail
from casty.base.limited_logger import LimitedLogger
from casty.base.logs import logger_of
from casty.base.pending_requests import PendingRequests
from casty.errors import ActorNotFoundError, CastyError, SystemStoppedError
from casty.network.connection import Connection
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.network.observer import MeshObserver
from casty.network.roles import MEMBER
from casty.raft.types import NodeId
from casty.runtime.message_types import class_name
from casty.wire.messages import LookupRequest, LookupResponse

logger = logger_of(__name__)

GRACE = 0.1
"""Seconds that the other nodes have to answer after one node has the actor. If several nodes have an actor of
that name, all callers then choose the same one."""

PAUSES = (0.05, 0.1, 0.2)
PAUSE_MAX = 0.5
"""Seconds until all nodes are asked again: short pauses first, then this one."""


class Found(NamedTuple):
    """The node that has the actor, and the name of the actor's class."""

    node_id: NodeId
    actor_class: str
    is_replicated: bool = False


class Search:
    """One lookup. It is done when a node has the actor and all other nodes that were asked have answered.

    While no node has the actor, it asks nodes that connect later, and asks the others again.
    """

    def __init__(self, name: str, done: asyncio.Future[Found]) -> None:
        self.name = name
        self._done = done
        self._loop = done.get_loop()
        self._waiting: dict[Connection, int] = {}
        self._found: dict[NodeId, Found] = {}  # by node, because a node may be asked, and answer, twice
        self._grace: asyncio.TimerHandle | None = None

    def asked(self, connection: Connection, number: int) -> None:
        """Notes that the request with this number left on this connection."""
        self._waiting[connection] = number

    def waits_for(self, connection: Connection) -> bool:
        """Whether an answer is still to come on this connection."""
        return connection in self._waiting

    def unanswered(self) -> list[tuple[Connection, int]]:
        """The connections and numbers of the requests that have no answer yet."""
        return list(self._waiting.items())

    @property
    def holders(self) -> list[NodeId]:
        """The nodes that have answered that they have an actor of that name, unless it is replicated."""
        return sorted(node_id for node_id, found in self._found.items() if not found.is_replicated)

    def fail(self, error: CastyError) -> None:
        """Ends the search with this error, unless it is done."""
        fail(self._done, error)

    def answered(self, connection: Connection, found: Found | None) -> None:
        """Takes an answer: None if the node has no such actor, or if the connection was lost."""
        self._waiting.pop(connection, None)
        if found is not None:
            self._found[found.node_id] = found
        if self._found and (not self._waiting or (found is not None and found.is_replicated)):
            self.conclude()
        elif self._found and self._grace is None:
            self._grace = self._loop.call_later(GRACE, self.conclude)

    def conclude(self) -> None:
        """Chooses the smallest node id that has the actor, so that all callers find the same one."""
        if self._grace is not None:
            self._grace.cancel()
        if self._done.done() or not self._found:
            return
        self._done.set_result(self._found[min(self._found, key=str.encode)])


class Lookups(MeshObserver):
    """Owns the lookups that this node has open on others, and answers theirs."""

    def __init__(self, node: Node, mesh: Mesh) -> None:
        self.open: OrderedSet[Search] = OrderedSet()
        self.requests: PendingRequests[Search] = PendingRequests()
        self._replicated_class: Callable[[str], str | None] = lambda name: None
        self.node = node
        self.mesh = mesh
        self._log = LimitedLogger(logger, node.log_limiter)
        mesh.subscribe(self)
        mesh.handle({p.LOOKUP_REQ: self._on_request, p.LOOKUP_RES: self._on_response})

    def find_replicated_with(self, class_at: Callable[[str], str | None]) -> None:
        """Sets the function that returns the class of a replicated actor, or None if this node has none."""
        self._replicated_class = class_at

    async def find(self, name: str, timeout: float | None) -> Found:
        """The actor of that name on another node, or on this one if it is spawned meanwhile.

        Raises ActorNotFoundError after `timeout` seconds and before the start of this node, and
        SystemStoppedError after its end.
        """
        node = self.node
        if node.is_ending:
            raise SystemStoppedError(f"this node has shut down; no node was asked for an actor named {name!r}")
        if not node.is_started:
            await asyncio.sleep(0)  # a loop of retries must let others run
            raise ActorNotFoundError(f"there is no actor named {name!r} here, and this node has not started")
        try:
            name.encode()
        except UnicodeEncodeError:
            await asyncio.sleep(0)
            raise ActorNotFoundError(f"there is no actor named {name!r}, which is not valid Unicode") from None
        done: asyncio.Future[Found] = node.loop.create_future()
        search = Search(name, done)
        self.open.add(search)
        try:
            async with asyncio.timeout(timeout):
                await node.start_finished.wait()
                for pause in chain(PAUSES, repeat(PAUSE_MAX)):
                    self._ask_all(search)
                    await asyncio.wait([done], timeout=pause)
                    if done.done():
                        break
                    if (cell := node.registry.find_live(name)) is not None:
                        return Found(node.identity.node_id, class_name(cell.kind))
                return await done
        except TimeoutError:
            search.conclude()  # a node that has the actor need not wait for the others any longer
            if done.done():
                return done.result()
            asked = {each.node_id for each in self.mesh.routes.to_all("actor") if each.role is MEMBER}
            nodes = ", ".join(sorted(asked))
            where = f"here or on {nodes}" if nodes else "here, and no other node is connected"
            why: list[str] = []
            if not nodes and node.start_finished.is_set():
                refusals = self.mesh.refusals
                why = [*refusals.reasons(), *refusals.problems()]
            msg = "; ".join([f"there is no actor named {name!r} {where}, after {timeout:g} s", *why])
            raise ActorNotFoundError(msg) from None
        finally:
            self._note_holders(search)
            self.open.discard(search)
            for connection, number in search.unanswered():
                self.requests.close(connection, number)

    def _note_holders(self, search: Search) -> None:
        """Logs if several nodes have the name: by mistake, or because one of them is restarting.

        Names with `$` belong to services that many nodes have.
        """
        if len(search.holders) > 1 and not search.name.startswith("$"):
            text = f"several nodes have an actor named {search.name!r}: {', '.join(search.holders)}"
            self._log.warning(text, key=("several", search.name), on_change=True, actor=search.name)

    def _ask_all(self, search: Search) -> None:
        for connection in self.mesh.routes.to_all("actor"):
            if not search.waits_for(connection):
                self._ask(connection, search)

    def _ask(self, connection: Connection, search: Search) -> None:
        if connection.role < MEMBER:
            return  # it could answer for a singleton, or for an actor of a member that restarts (HELLO-15)
        if connection.out.is_congested:
            return  # the next round asks it again
        number = self.requests.open(connection, search)
        search.asked(connection, number)
        connection.send(self.node.wire.encode(LookupRequest(search.name, number)))

    def _on_request(self, connection: Connection, message: LookupRequest) -> None:
        name, number = message.actor, message.id
        if (cell := self.node.registry.find_live(name)) is not None:
            answer = LookupResponse(name, number, True, class_name(cell.kind))
        elif (kind := self._replicated_class(name)) is not None:
            answer = LookupResponse(name, number, True, kind, replicated=True)
        else:
            answer = LookupResponse(name, number, False)
        connection.send(self.node.wire.encode(answer))

    def _on_response(self, connection: Connection, message: LookupResponse) -> None:
        search = self.requests.close(connection, message.id)
        if search is not None:
            kind, is_replicated = message.actor_class or "", bool(message.replicated)
            search.answered(
                connection, Found(connection.node_id, kind, is_replicated) if message.found else None
            )

    def route_opened(self, connection: Connection, lane: str) -> None:
        """Open lookups ask the new node, too."""
        if lane == "actor":
            for search in self.open:
                self._ask(connection, search)

    def connection_ended(self, connection: Connection) -> None:
        for search in self.requests.lost(connection):
            search.answered(connection, None)

    def end(self, error: CastyError) -> None:
        """Ends all open lookups with this error."""
        for search in list(self.open):
            search.fail(error)

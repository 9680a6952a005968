"""`Reads`: a member answers queries and observers from its store, after a read barrier (spec REPLICA-11).

They need no entry in the log, and never see the pending state.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from casty.base.text import shown
from casty.errors import CastyError, NotExecutedError, SerializationError
from casty.log.host import RaftHost
from casty.log.read_barriers import ReadBarriers
from casty.network.node import Node
from casty.raft.types import Millis, NodeId
from casty.remote.messaging import RemoteMessaging
from casty.replicated import layout
from casty.replicated.callers import REQUEST_BYTES, OpenFrame
from casty.replicated.clock import LogClock
from casty.replicated.deploys import Deploys
from casty.replicated.executor import Executor
from casty.replicated.observers import Observers
from casty.replicated.pending import View
from casty.replicated.requests import FORWARD, OBSERVE, UNCHANGED, Done, Response, failure, refusal
from casty.replicated.scheduler import Kind, Scheduler
from casty.replicated.sender import Request, RequestSender
from casty.replicated.store import Store
from casty.replicated.transaction import UnreadableError
from casty.values.packing import pack

BARRIER_SECONDS: Final = 5.0
"""Several elections take less. A client then asks again, perhaps another member."""

SHARED_BYTES_MAX: Final = 16 << 20
"""So many bytes of answers are kept for other observers, for at most a second. The largest reply fits."""

type Query = tuple[str, bytes, bytes | None]
"""An address, a message, and its context variables."""


class _Shared(NamedTuple):
    """The response of one version of an actor to an observer, at one time."""

    version: bytes
    time: Millis
    response: Response


class Reads:
    """The reads of one member, for itself and for others."""

    def __init__(
        self,
        node: Node,
        host: RaftHost,
        barriers: ReadBarriers,
        store: Store,
        clock: LogClock,
        scheduler: Scheduler,
        executor: Executor,
        deploys: Deploys,
        remote: RemoteMessaging,
        sender: RequestSender,
    ) -> None:
        self._node = node
        self._host = host
        self._barriers = barriers
        self._store = store
        self._clock = clock
        self._executor = executor
        self._deploys = deploys
        self._remote = remote
        self._sender = sender
        self._observers = Observers(node, store, scheduler, self._queue)
        self._shared: dict[Query, _Shared] = {}
        self._shared_bytes = 0
        node.on_tick(self._forget_shared)

    @property
    def is_able(self) -> bool:
        """Whether this node should answer its own reads. Otherwise it asks the leader."""
        return self._host.proposals.leads or (self._host.peers.gets_log and bool(self._executor.classes))

    async def barrier(self) -> None:
        """Waits until the store has all that was committed. Raises NotExecutedError."""
        await self._barriers.wait_for_store(BARRIER_SECONDS)

    async def take(self, frame: OpenFrame) -> None:
        """Queues the reads of a frame after one barrier."""
        try:
            await self.barrier()
        except CastyError as error:
            frame.refuse(NotExecutedError(str(error)))
        else:
            self._queue(frame)

    def _queue(self, frame: OpenFrame) -> None:
        if frame.requests.kind == OBSERVE:
            frame.caller.queue(Kind.OBSERVERS, self._observe).add(frame)
        else:
            frame.caller.queue(Kind.QUERIES, self._query).add(frame)

    def _query(self, frame: OpenFrame, item: Sequence[Any]) -> bool:
        number, address, message, context = item
        if layout.is_address(address):
            self._answer(frame, (address, message, context), partial(_respond, frame, number))
        else:
            _respond(frame, number, _address_error(address))
        return True

    def _observe(self, frame: OpenFrame, item: Sequence[Any]) -> bool:
        """Observers share an answer if their queries and their context variables are equal."""
        number, address, message, context, known = item
        key, query = layout.actor_key(address), (address, message, context)
        version, shared = layout.version_of(self._store.data.get(key)), self._shared.get(query)
        if not layout.is_address(address):  # before it waits, because such a text may be large
            _respond(frame, number, _address_error(address))
        elif version == known and frame.may_wait:
            self._observers.add(key, frame, item)
        elif version == known:
            _respond(frame, number, Response(UNCHANGED))
        elif shared is not None and shared.version == version and shared.time >= frame.arrived:
            _respond(frame, number, shared.response)
        else:
            respond = partial(_respond, frame, number)
            self._answer(frame, query, partial(self._share, query, version, self._clock.now(), respond))
        return True

    def _share(
        self, query: Query, version: bytes, time: Millis, respond: Done, outcome: Response | CastyError
    ) -> None:
        if isinstance(outcome, Response):
            outcome = Response(outcome.status, pack((version, outcome.data)))
            if self._shared_bytes > SHARED_BYTES_MAX:
                self._forget_shared()
            self._shared[query] = _Shared(version, time, outcome)
            self._shared_bytes += REQUEST_BYTES + len(query[1]) + len(outcome.data)
        respond(outcome)

    def _forget_shared(self) -> None:
        self._shared.clear()
        self._shared_bytes = 0

    def _answer(self, frame: OpenFrame, query: Query, done: Done) -> None:
        """Runs a query, or passes it to a member whose version can run it."""
        address, message, context = query
        try:
            result = self._executor.run(View(self._store.data, self._clock.now()), address, message, context)
        except UnreadableError as error:
            is_able = self._deploys.able(self._store.data, address, message, error)
            others = self._host.health.serving if frame.requests.kind != FORWARD else ()
            if (other := next(filter(is_able, others), None)) is None:
                done(failure(error.kind, str(error)))
            else:
                self._forward(other.node_id, frame, query, done)
        else:
            done(Response(result.status, result.data))

    def _forward(self, node_id: NodeId, frame: OpenFrame, query: Query, done: Done) -> None:
        size = REQUEST_BYTES + len(query[1]) + len(query[2] or b"")

        def end(outcome: Response | CastyError) -> None:
            frame.caller.release(size)
            if isinstance(outcome, CastyError):
                outcome = NotExecutedError(f"another member can run the query, but has not answered: {outcome}")
            done(outcome)

        frame.caller.hold(size)
        try:
            if (connection := self._remote.connection_to(node_id)) is None:
                raise NotExecutedError(f"{node_id} is not connected")
            self._sender.send(connection, Request(FORWARD, query, size), end)
        except CastyError as error:
            end(error)


def _address_error(address: str) -> SerializationError:
    return SerializationError(f"the query is for {shown(address)}; expected the name of an actor")


def _respond(frame: OpenFrame, number: int, outcome: Response | CastyError) -> None:
    if isinstance(outcome, Response):
        frame.caller.respond_soon((number, outcome.status, outcome.data))
    else:
        frame.caller.respond_soon(refusal(number, outcome))

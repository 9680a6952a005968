"""Bounds the memory of the messages that peers have sent faster than this node's actors take them (ACTOR-5).

A mailbox with the policy "wait" queues every message, because it cannot make a sender on another node wait.
The messages over its limit are *excess*, and each is charged to the peer that sent it. When a peer, or all
peers together, have too much, this node stops reading the connections that would add more. TCP then slows
their senders. Nothing is dropped. If that would deadlock, `casty.remote.read_pauses` lifts the limits.

A mailbox that rejects messages has no excess. When a burst has filled it before its actor could run, the frames
for it wait for the next iteration of the event loop, as a local sender does (ACTOR-4).
"""

import contextvars
from collections import Counter
from collections.abc import Callable, Generator, Hashable
from contextlib import contextmanager
from functools import partial
from typing import Final

from casty.base import _protocol as p
from casty.network.admission import VALUE_BYTES
from casty.network.connection import Connection
from casty.node.node import Node
from casty.serialization.decoding_cost import exact_decoding_cost
from casty.wire.frames import Frame

PEER_BYTES_MAX = 64 << 20
"""The excess at which this node stops reading from a peer."""

TOTAL_BYTES_MAX = 256 << 20
"""The excess of all peers together at which this node stops reading from each one that would add to it."""

ENTRY_BYTES: Final = 512
"""Approximate memory that a queued message needs in addition to its encoded size."""

_FOR_ACTORS: Final = frozenset({p.ACTOR_MSG, p.ASK_REQ})


class Excess:
    """Counts each peer's excess, and defers the frames for which there is no room. `handle` gets them later."""

    def __init__(self, node: Node, handle: Callable[[Connection, Frame], None]) -> None:
        self.total = 0
        """The excess of all peers, in bytes."""
        self.awaiting_turn: set[str] = set()
        """The actors whose frames wait for the next iteration of the event loop."""
        self._node = node
        self._handle = handle
        self._by_peer = Counter[str]()
        self._by_connection: dict[Connection, Counter[str]] = {}
        """The excess that each connection has brought, by actor."""
        self._by_actor = Counter[str]()
        self._deferred: dict[Connection, Frame] = {}
        """The next frame of each connection that is not being read. The connections take turns."""
        self._lifted = Counter[str]()
        """The number of `lifted_limit` blocks that are running for each node id."""
        self._deadlocked: dict[Connection, list[str]] = {}
        """The connections that are read beyond the limits, until one of the listed actors makes room."""
        self._is_resume_due = False
        self._context = contextvars.copy_context()

    def charge(self, connection: Connection, frame: Frame, context_bytes: int) -> Callable[[], None]:
        """Count a frame's message and its propagated context, and return the function that releases it."""
        size = len(frame.payload) + context_bytes + ENTRY_BYTES
        if connection.is_limited:
            # A few bytes can decode to many objects, even in a frame that admission control finds cheap.
            size += VALUE_BYTES * exact_decoding_cost(frame.payload, PEER_BYTES_MAX // VALUE_BYTES)
        self._add(connection, frame.name, size)
        return partial(self._release, connection, frame.name, size)

    def must_wait(self, connection: Connection, frame: Frame) -> bool:
        """Return whether a frame's actor awaits its turn, or a limit is reached and the frame may add excess.

        Only the connections that have excess wait, and the frames for an actor that has some. Other processes
        with the same identity can thus still call other actors, but a new connection gains a flooder nothing.
        """
        if frame.type not in _FOR_ACTORS:
            return False
        return frame.name in self.awaiting_turn or self._has_no_room(connection, frame)

    def _has_no_room(self, connection: Connection, frame: Frame) -> bool:
        if connection in self._deadlocked and self._may_exceed_limits(connection):
            return False
        if connection.node_id in self._lifted and connection.may_send_internal:
            return False
        if self.total < TOTAL_BYTES_MAX and self._by_peer[_peer_of(connection)] < PEER_BYTES_MAX:
            return False
        return connection in self._by_connection or frame.name in self._by_actor

    @contextmanager
    def lifted_limit(self, node_id: str) -> Generator[None]:
        """Read a node's connections during a block, however much excess it has."""
        _count(self._lifted, node_id, 1)
        self._resume_soon()
        try:
            yield
        finally:
            _count(self._lifted, node_id, -1)

    def paused(self) -> dict[Connection, list[str]]:
        """Return the connections that wait for room, each with the actors that must make it, fullest first."""
        paused: dict[Connection, list[str]] = {}
        for connection, frame in self._deferred.items():
            if self._has_no_room(connection, frame):
                actors = [actor for actor, _ in self._by_connection.get(connection, Counter()).most_common()]
                if frame.name in self._by_actor and frame.name not in actors:
                    actors.append(frame.name)
                paused[connection] = actors
        return paused

    def break_deadlock(self, connection: Connection, actors: list[str]) -> bool:
        """Read a connection until one of `actors` takes a message. Return False if that is not allowed."""
        if not self._may_exceed_limits(connection):
            return False
        self._deadlocked[connection] = actors
        self._resume_soon()
        return True

    def _may_exceed_limits(self, connection: Connection) -> bool:
        # A peer that is not trusted could invent a deadlock to exhaust this node's memory.
        return not connection.is_limited or self.total < TOTAL_BYTES_MAX

    def defer(self, connection: Connection, frame: Frame) -> None:
        """Stop reading from a connection until there is room for `frame`."""
        connection.defer(frame)
        self._deferred[connection] = frame

    def await_turn(self, actor: str) -> None:
        """Defer the frames for an actor, on all connections, until it has had the chance to run."""
        self.awaiting_turn.add(actor)
        self._node.loop.call_soon(self._end_turn, actor, context=self._context)

    def _end_turn(self, actor: str) -> None:
        self.awaiting_turn.discard(actor)
        self._resume()

    def connection_ended(self, connection: Connection) -> None:
        """Drop a closed connection's deferred frame. Its queued messages count until they are released."""
        self._deferred.pop(connection, None)
        self._deadlocked.pop(connection, None)

    def _add(self, connection: Connection, actor: str, size: int) -> None:
        self.total += size
        _count(self._by_peer, _peer_of(connection), size)
        _count(self._by_actor, actor, size)
        if connection not in self._by_connection:
            self._by_connection[connection] = Counter()
        _count(self._by_connection[connection], actor, size)
        if not self._by_connection[connection]:
            del self._by_connection[connection]

    def _release(self, connection: Connection, actor: str, size: int) -> None:
        self._add(connection, actor, -size)
        if self._deadlocked:
            self._deadlocked = {
                each: actors for each, actors in self._deadlocked.items() if actor not in actors
            }
        self._resume_soon()

    def _resume_soon(self) -> None:
        if self._deferred and not self._is_resume_due:
            self._is_resume_due = True
            # An actor's task calls this. The socket would keep that actor's context variables for all reads.
            self._node.loop.call_soon(self._resume, context=self._context)

    def _resume(self) -> None:
        self._is_resume_due = False
        for connection, frame in list(self._deferred.items()):
            if connection in self._deferred and not self.must_wait(connection, frame):
                del self._deferred[connection]
                connection.release()  # its next frames come in a later iteration
                self._handle(connection, frame)


def _peer_of(connection: Connection) -> str:
    """Return whom a connection's excess is charged to. A limited peer can claim any node id."""
    if connection.is_limited:
        return connection.quota.identity
    return f"node {connection.node_id}"


def _count[K: Hashable](counter: Counter[K], key: K, size: int) -> None:
    counter[key] += size
    if not counter[key]:
        del counter[key]

"""One relayed connection: two sockets, and a `Direction` for each way between them.

In each direction, bytes become frames, are recorded in the trace, and are delivered or not. If no fault can
affect a frame, its bytes are forwarded as they arrive. Any other frame is kept until it is complete, and then
a `Plan` decides. Faults come and go during a connection: `Direction._decided_bytes` is the position in the
stream up to which the decision has been made.
"""

import asyncio
from typing import Final, Protocol

from conformance._protocol import HELLO_BYTES_MAX, PEER_LIST
from conformance.harness.proxy.endpoint import Endpoint
from conformance.harness.proxy.faults import Faults, Plan, Route
from conformance.harness.proxy.outbox import End, Outbox
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.wire.frame import Frame, FrameError, FrameReader
from conformance.wire.message import PayloadError, decode

WAITING_BYTES_MAX: Final = 4 << 20
"""The number of queued bytes at which the proxy stops reading from the sender.

In addition, each direction may buffer one incomplete frame, the last read, and duplicated frames.
"""

_DONE: Final = Plan(b"")
"""The plan for bytes that have already been forwarded."""


class Recorder(Protocol):
    """The part of the `Trace` interface that the proxy uses to record traffic."""

    def now(self) -> float: ...
    def next_connection(self) -> int: ...
    def append(self, record: Record) -> None: ...


class Host(Protocol):
    """The part of the `Relay` interface that a proxied connection uses."""

    trace: Recorder
    listener: str
    faults: Faults | None

    async def dial(self, endpoint: Endpoint) -> None: ...
    def forget(self, connection: RelayedConnection) -> None: ...


class RelayedConnection:
    """A proxied connection, with one socket to the node that dialed and one to the node that listens.

    The listening node is normally dialed immediately. If a fault may affect the connection, dialing waits until
    the first bytes get through, so that the node never sees a connection whose hello was dropped.
    """

    def __init__(self, host: Host) -> None:
        self.faults = host.faults
        self.listener = host.listener
        self.dialler: str | None = None
        self.lane: str | None = None
        self.is_identified = False
        """Whether the first frame has been examined to learn which node dialed, successfully or not."""
        self.gone = asyncio.Event()
        """An event that is set when both sockets are closed."""
        self.dialling: asyncio.Task[None] | None = None
        self.dialler_end = Endpoint(self)
        self.listener_end = Endpoint(self)
        self.out = Direction(self, self.dialler_end, self.listener_end, from_dialler=True)
        self.back = Direction(self, self.listener_end, self.dialler_end, from_dialler=False)
        self._host = host
        self._trace = host.trace
        self._number = host.trace.next_connection()
        self._is_recorded = False

    def route(self, *, from_dialler: bool) -> Route:
        """Return the source, target and lane of the traffic from the dialing node, or of the traffic to it."""
        if from_dialler:
            return Route(self.dialler, self.listener, self.lane)
        return Route(self.listener, self.dialler, self.lane)

    def is_between(self, a: str, b: str) -> bool:
        return {self.dialler, self.listener} == {a, b}

    def direction_from(self, node: str) -> Direction:
        """Return the direction of the connection in which `node` is the sender."""
        return self.out if node == self.dialler else self.back

    def identify(self, first: Frame | None) -> None:
        """Learn the dialing node's id and lane from its first frame (None if it sent no valid frame)."""
        self.is_identified = True
        self.dialler, self.lane = _identity_in_hello(first)
        self._record()

    def reset(self) -> None:
        """Abort both sockets with a RST, which the trace attributes to neither node."""
        self._record()
        self._trace.append(Closed(self._trace.now(), self._number, None, "reset"))
        self.dialler_end.reset()
        self.listener_end.reset()

    def cut(self, node: str) -> Endpoint:
        """Reset and return the socket to `node`. Bytes queued for the other node are still delivered."""
        end = self.direction_from(node).source
        end.reset()
        return end

    def close_finished_sockets(self) -> None:
        """Close any socket that is no longer needed. Call this whenever a socket or direction finishes."""
        if self.dialler_end.is_lost and self.listener_end.is_lost:
            self.gone.set()
            self._host.forget(self)
        elif self.out.outbox.is_ended and self.back.outbox.is_ended:
            self.dialler_end.close()
            self.listener_end.close()
        else:
            self._close_orphaned_sink(self.out)
            self._close_orphaned_sink(self.back)

    def _close_orphaned_sink(self, direction: Direction) -> None:
        """Close the receiving socket once the sender is gone and there is nothing left to forward."""
        if direction.source.is_lost and direction.sink.has_ended and direction.outbox.is_empty:
            direction.sink.close()

    # Events of the directions.

    def record_frame(self, direction: Direction, frame: Frame, plan: Plan) -> None:
        self._record()
        source, target, _ = direction.route
        self._trace.append(Sent(self._trace.now(), self._number, source, target, frame, plan.fate, plan.detail))

    def record_raw(self, direction: Direction, data: bytes, problem: str, plan: Plan) -> None:
        self._record()
        source, target, _ = direction.route
        done = "" if plan.fate == "passed" else f" [{plan.fate}{': ' if plan.detail else ''}{plan.detail}]"
        self._trace.append(Raw(self._trace.now(), self._number, source, target, data, problem + done))

    def record_end(self, direction: Direction, how: End) -> None:
        self._record()
        self._trace.append(Closed(self._trace.now(), self._number, direction.route.source, how))

    def _record(self) -> None:
        if not self._is_recorded:
            self._is_recorded = True
            self._trace.append(Opened(self._trace.now(), self._number, self.dialler, self.listener, self.lane))

    # Events of the endpoints.

    def endpoint_open(self, endpoint: Endpoint) -> None:
        if endpoint is self.listener_end:
            self.out.outbox.pump()
            self.out.apply_backpressure()
        elif self.faults is None or not self.faults.may_affect_node(self.listener):
            self._begin_dial()

    def endpoint_wanted(self, endpoint: Endpoint) -> None:
        if self.dialling is not None:
            return
        if self.out.outbox.has_no_data:
            # No byte got through, so the listening node does not know this connection.
            self.listener_end.reset()
            self.dialler_end.close()
        else:
            self._begin_dial()

    def endpoint_data(self, endpoint: Endpoint, data: bytes) -> None:
        self._direction_from_endpoint(endpoint).receive(data)

    def endpoint_end(self, endpoint: Endpoint, how: End) -> None:
        self._direction_from_endpoint(endpoint).end(how)
        self.close_finished_sockets()

    def endpoint_flow(self, endpoint: Endpoint) -> None:
        direction = self._direction_to_endpoint(endpoint)
        direction.outbox.pump()
        direction.apply_backpressure()

    def endpoint_lost(self, endpoint: Endpoint) -> None:
        name = self.listener if endpoint is self.listener_end else self.dialler
        self._direction_to_endpoint(endpoint).abandon(f"{name or 'the dialler'} is gone")
        self.close_finished_sockets()

    def _direction_from_endpoint(self, endpoint: Endpoint) -> Direction:
        return self.out if endpoint is self.dialler_end else self.back

    def _direction_to_endpoint(self, endpoint: Endpoint) -> Direction:
        return self.back if endpoint is self.dialler_end else self.out

    def _begin_dial(self) -> None:
        self.dialling = asyncio.get_running_loop().create_task(self._dial())

    async def _dial(self) -> None:
        try:
            await self._host.dial(self.listener_end)
        except OSError as error:
            self._trace.append(Marked(self._trace.now(), self.listener, "refused", str(error)))
            if self._is_recorded:
                self._trace.append(Closed(self._trace.now(), self._number, self.listener, "reset"))
            self.listener_end.reset()
            self.dialler_end.reset()


def _identity_in_hello(first: Frame | None) -> tuple[str | None, str | None]:
    """Return the node id and lane from a connection's first frame, each None if it is unknown."""
    if first is None or first.type != PEER_LIST:
        return None, None
    try:
        hello = decode(first)
    except PayloadError:
        # A malformed hello still names its sender; scripted peers send such hellos.
        return _node_id(first.name), None
    return (_node_id(first.name), hello.get("lane")) if hello.kind == "PEER_LIST.hello" else (None, None)


def _node_id(name: bytes) -> str | None:
    try:
        return name.decode() or None
    except UnicodeDecodeError:
        return None


class Direction:
    """One direction of a proxied connection: parses, records and forwards bytes from `source` to `sink`."""

    def __init__(
        self, connection: RelayedConnection, source: Endpoint, sink: Endpoint, *, from_dialler: bool
    ) -> None:
        self.source = source
        self.sink = sink
        self.from_dialler = from_dialler
        self.outbox = Outbox(sink, self._progress)
        self.discard_reason = ""
        """The reason why this direction discards all further bytes, or empty while it still delivers them."""
        self._connection = connection
        self._reader = FrameReader()
        self._received_bytes = 0
        """The total number of bytes received from the source."""
        self._decided_bytes = 0
        self._kind: int | None = None
        """The type of the frame that has only partly arrived."""
        self._problem = ""
        """The reason why the stream can no longer be parsed as frames, or empty while it can."""

    @property
    def route(self) -> Route:
        """This direction's source node, target node and lane, each None if unknown."""
        return self._connection.route(from_dialler=self.from_dialler)

    def receive(self, data: bytes) -> None:
        """Parse and record bytes from the source, and forward them as the active faults allow."""
        self._received_bytes += len(data)
        if self._problem:
            self._handle_raw_bytes(data)
        elif self._is_unaffected() and self._decided_bytes == self._received_bytes - len(data):
            self.outbox.put(data)
            self._decided_bytes = self._received_bytes
            self._parse(data)
        else:
            self._parse(data)
        self.outbox.pump()
        self.apply_backpressure()

    def end(self, how: End) -> None:
        """Record a FIN or RST from the source, and forward it after any remaining bytes."""
        rest = b"" if self._problem else self._reader.rest
        if rest:
            self._problem = f"the stream ends within a frame, after {len(rest):,} bytes of it"
            self._handle_raw_bytes(rest)
        self._connection.record_end(self, how)
        self.outbox.put_end(how)
        self.outbox.pump()

    def abandon(self, why: str) -> None:
        """Discard all queued and future bytes, because the receiver has disconnected."""
        self.discard_reason = self.discard_reason or why
        self.outbox.discard()
        self.apply_backpressure()

    def apply_backpressure(self) -> None:
        """Apply backpressure: read from the source only while the receiver keeps up."""
        is_full = self.outbox.waiting >= WAITING_BYTES_MAX
        self.source.set_reading(bool(self.discard_reason) or not (is_full or self.sink.is_congested))

    def _progress(self) -> None:
        self.apply_backpressure()
        self._connection.close_finished_sockets()

    def _is_unaffected(self) -> bool:
        """Return whether newly arrived bytes can be forwarded immediately, because no fault can affect them."""
        faults = self._connection.faults
        if self.discard_reason:
            return False
        if faults is None:
            return True
        if self._awaits_hello():
            return not faults.may_affect_node(self._connection.listener)
        return not faults.may_affect_route(self.route)

    def _awaits_hello(self) -> bool:
        return self.from_dialler and not self._connection.is_identified

    def _parse(self, data: bytes) -> None:
        """Feed newly arrived bytes to the frame parser, and handle each frame that they complete."""
        self._reader.feed(data)
        start = self._reader.offset
        try:
            while (frame := self._reader.next_frame()) is not None:
                self._handle_frame(frame, start)
                start = self._reader.offset
        except FrameError as error:
            self._problem = str(error)
            self._handle_raw_bytes(self._reader.rest)
            self._reader = FrameReader()
        else:
            self._handle_partial_frame(data)

    def _handle_frame(self, frame: Frame, start: int) -> None:
        if self._awaits_hello():
            self._connection.identify(frame)
        end = self._reader.offset
        if self._decided_bytes > start:
            # A part of the frame has already been forwarded, so the rest must follow.
            plan = Plan(frame.encode()[self._decided_bytes - start :]) if self._decided_bytes < end else _DONE
        else:
            plan = self._plan(frame.type, frame.encode())
        self._connection.record_frame(self, frame, plan)
        self._decided_bytes = max(self._decided_bytes, end)
        self.outbox.put_planned(plan)

    def _handle_partial_frame(self, data: bytes) -> None:
        """Forward the beginning of an incomplete frame, unless a fault could affect that frame."""
        unfinished = self._received_bytes - self._reader.offset
        if 0 < unfinished <= len(data):
            self._kind = data[-unfinished]
        undecided = self._received_bytes - self._decided_bytes
        if undecided and not self._must_buffer(unfinished):
            self.outbox.put(data[-undecided:] if undecided <= len(data) else self._reader.rest[-undecided:])
            self._decided_bytes = self._received_bytes

    def _must_buffer(self, unfinished: int) -> bool:
        """Return whether a frame of which `unfinished` bytes have arrived must be buffered until complete."""
        faults = self._connection.faults
        if self._decided_bytes > self._reader.offset:
            return False
        if self._awaits_hello():
            if self._kind == PEER_LIST and unfinished <= HELLO_BYTES_MAX:
                return faults is not None and faults.may_affect_node(self._connection.listener)
            self._connection.identify(None)
        return bool(self.discard_reason) or (
            faults is not None and faults.may_affect_frame_type(self.route, self._kind)
        )

    def _handle_raw_bytes(self, data: bytes) -> None:
        """Record and forward bytes that cannot be parsed as frames. Some may already have been forwarded."""
        if self._awaits_hello():
            self._connection.identify(None)
        undecided = self._received_bytes - self._decided_bytes
        self._decided_bytes = self._received_bytes
        plan = self._plan(None, data[-undecided:] if undecided else b"") if undecided else Plan(b"")
        self._connection.record_raw(self, data, self._problem, plan)
        self.outbox.put_planned(plan)
        if plan.is_lost:
            self.discard_reason = self.discard_reason or "after a gap in a stream that is not read as frames"

    def _plan(self, kind: int | None, data: bytes) -> Plan:
        faults = self._connection.faults
        if self.discard_reason:
            return Plan(data, "dropped", self.discard_reason, is_lost=True)
        return Plan(data) if faults is None else faults.plan(self.route, kind, data)

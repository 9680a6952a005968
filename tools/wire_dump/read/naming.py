"""Replaces network addresses with node ids, learned from `--names`, handshakes and frame headers."""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from conformance._protocol import FRAME_NAMES, PEER_LIST
from conformance.trace.record import Closed, Marked, Opened
from conformance.wire.problem import PayloadError
from wire_dump.errors import UsageError
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.pipe import Tick

KNOWN_MAX: Final = 8192
"""The maximum number of addresses to remember. Beyond it, the oldest is forgotten."""
LOOK_AHEAD_EVENTS: Final = 64
LOOK_AHEAD_BYTES: Final = 1 << 20
"""The maximum total size of the frames buffered while waiting for a handshake to identify their receiver."""
CLIENT_SUFFIX: Final = "/light"
"""The suffix that distinguishes a client from a member with the same node id (CLIENT-3)."""
_NODE_ID: Final = re.compile(rb"[A-Za-z0-9._:-]{1,64}")


def parse_names(text: str) -> dict[str, str]:
    """Parse `n1=127.0.0.1:21001,n2=…` into node ids by address. A bare port matches any host."""
    names: dict[str, str] = {}
    for part in filter(None, text.split(",")):
        node, _, address = part.partition("=")
        if not address or not address.rpartition(":")[2].isdigit():
            raise UsageError(f"--names: expected NODE=HOST:PORT or NODE=PORT; got {part!r}")
        names[address] = node
    return names


class NodeNames:
    """A mapping from network addresses to node ids, which learns from the traffic."""

    def __init__(self, given: Mapping[str, str] | None = None) -> None:
        self._given = dict(given or {})
        self._known: OrderedDict[tuple[int, str], str] = OrderedDict()
        self._listeners: dict[int, str] = {}

    def learn(self, event: Event) -> None:
        """Record any addresses and node ids that the event reveals."""
        match event:
            case Opened(_, connection, _, listener, _):
                self._listeners[connection] = listener
                if len(self._listeners) > KNOWN_MAX:
                    del self._listeners[next(iter(self._listeners))]
            case FrameEvent() if event.source is not None and FRAME_NAMES.get(event.frame.type) == "node":
                self._learn_from(event, event.source)
            case _:
                pass

    def name(self, connection: int, address: str) -> str | None:
        """Return the id of the node at `address` on a connection, or None if it is unknown."""
        if self._given:
            given = self._given.get(address) or self._given.get(address.rpartition(":")[2])
            if given:
                return given
        return self._known.get((connection, address)) or self._known.get((0, address))

    def _learn_from(self, event: FrameEvent, address: str) -> None:
        known = self._known.get((event.connection, address), "")
        if known.endswith(CLIENT_SUFFIX) or not _NODE_ID.fullmatch(event.frame.name):
            return
        node = event.frame.name.decode()
        message = event.decoded if event.frame.type == PEER_LIST else None
        fields: Mapping[str, Any] = (
            {} if message is None or isinstance(message, PayloadError) else message.fields
        )
        if (
            fields.get("light")
            and fields.get("member") is False
            and self._listeners.get(event.connection) != address
        ):
            self._keep(event.connection, address, node + CLIENT_SUFFIX)
            return
        if known != node:
            self._keep(event.connection, address, node)
            if self._listeners.get(event.connection) == address:
                self._keep(0, address, node)
        if isinstance(own := fields.get("address"), str):
            self._keep(0, own, node)
        for peer in fields.get("peers", ()):
            self._keep(0, peer.address, peer.node_id)

    def _keep(self, connection: int, address: str, node: str) -> None:
        self._known[connection, address] = node
        self._known.move_to_end((connection, address))
        if len(self._known) > KNOWN_MAX:
            self._known.popitem(last=False)


def named(events: Iterable[Event | Tick], names: NodeNames) -> Iterator[Event]:
    """Yield the events in order, replacing addresses with node ids where a bounded lookahead reveals them.

    The lookahead also ends at each tick.
    """
    naming = NamingQueue(names)
    for event in events:
        if isinstance(event, Tick):
            yield from naming.flush()
        else:
            yield from naming.push(event)
    yield from naming.flush()


class NamingQueue:
    """A bounded queue that delays events until the node ids of their sender and receiver are known."""

    def __init__(self, names: NodeNames) -> None:
        self._names = names
        self._waiting: deque[Event] = deque()
        self._buffered = 0

    def push(self, event: Event) -> Iterator[Event]:
        """Enqueue an event, and yield the oldest events whose node ids are known or that exceed the limits."""
        waiting = self._waiting
        names = self._names
        names.learn(event)
        waiting.append(event)
        self._buffered += _frame_bytes(event)
        while waiting and (
            len(waiting) > LOOK_AHEAD_EVENTS
            or self._buffered > LOOK_AHEAD_BYTES
            or _is_known(waiting[0], names)
        ):
            first = waiting.popleft()
            self._buffered -= _frame_bytes(first)
            yield _with_names(first, names)

    def flush(self) -> Iterator[Event]:
        """Yield all buffered events, keeping the addresses of nodes that are still unknown."""
        while self._waiting:
            yield _with_names(self._waiting.popleft(), self._names)
        self._buffered = 0


def _frame_bytes(event: Event) -> int:
    return event.frame.size if isinstance(event, FrameEvent) else 0


def _is_known(event: Event, names: NodeNames) -> bool:
    match event:
        case FrameEvent() | BadBytes():
            ends = (event.source, event.target)
            return all(end is None or names.name(event.connection, end) for end in ends)
        case Opened(_, connection, dialler, listener, _):
            return bool(names.name(connection, listener) and (not dialler or names.name(connection, dialler)))
        case _:
            return True


def _with_names(event: Event, names: NodeNames) -> Event:
    def name(connection: int, address: str | None) -> str | None:
        return None if address is None else names.name(connection, address) or address

    match event:
        case FrameEvent() | BadBytes():
            event.source = name(event.connection, event.source)
            event.target = name(event.connection, event.target)
            return event
        case Opened(time, connection, dialler, listener, lane):
            return Opened(time, connection, name(connection, dialler), name(connection, listener) or "", lane)
        case Closed(time, connection, source, how):
            return Closed(time, connection, name(connection, source), how)
        case Marked(time, node, mark, text):
            return Marked(time, name(0, node), mark, text)

"""Replaces network addresses with node ids, learned from `--names`, handshakes and frames."""

import re
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from conformance._protocol import APPEND_ENTRIES_REQ, ASK_REQ, FRAME_NAMES, PEER_LIST
from conformance.trace.record import Closed, Marked, Opened
from conformance.wire.problem import PayloadError
from wire_dump.errors import UsageError
from wire_dump.read.events import BadBytes, Event, FrameEvent
from wire_dump.read.pipe import Tick

KNOWN_MAX: Final = 8192
"""The maximum number of addresses to remember. Beyond it, the oldest is forgotten."""
LOOK_AHEAD_EVENTS: Final = 4096
LOOK_AHEAD_BYTES: Final = 1 << 20
"""The maximum total size of the frames buffered while waiting for a frame that identifies a node."""
CLIENT_SUFFIX: Final = "/light"
"""The suffix that distinguishes a client from a member with the same node id (CLIENT-3)."""
FOLLOWERS_MAX: Final = 64
"""The maximum number of followers, and of forwarding connections, that are compared to identify a member."""
_LOOPBACK: Final = ("127.", "[::1]")
_NODE_ID: Final = re.compile(rb"[A-Za-z0-9._:-]{1,64}")

type _End = tuple[int, str]
"""One end of a connection: the connection's number and the address."""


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
        self._followers: dict[_End, str] = {}
        """The leader that sends AppendEntries requests to each end."""
        self._forwarders: dict[_End, str] = {}
        """The address to which each end forwards commands, if the input lacks that end's handshake."""
        self._introduced: OrderedDict[_End, None] = OrderedDict()
        """The ends whose handshakes are in the input."""

    def learn(self, event: Event) -> None:
        """Record any addresses and node ids that the event reveals."""
        match event:
            case Opened(_, connection, _, listener, _):
                self._listeners[connection] = listener
                if len(self._listeners) > KNOWN_MAX:
                    del self._listeners[next(iter(self._listeners))]
            case FrameEvent() if event.source is not None and FRAME_NAMES.get(event.frame.type) == "node":
                self._learn_from(event, event.source)
                if event.frame.type == APPEND_ENTRIES_REQ and event.target is not None:
                    leader = event.frame.name.decode(errors="replace")
                    _remember(self._followers, (event.connection, event.target), leader)
            case FrameEvent() if event.frame.type == ASK_REQ and event.frame.name == b"$log":
                self._learn_from_log_request(event)
            case _:
                pass

    def name(self, connection: int, address: str) -> str | None:
        """Return the id of the node at `address` on a connection, or None if it is unknown."""
        if self._given:
            given = self._given.get(address) or self._given.get(address.rpartition(":")[2])
            if given:
                return given
        return self._known.get((connection, address)) or self._known.get((0, address))

    def deduce(self, connection: int, address: str) -> str | None:
        """Return the only follower that can be forwarding commands from `address`, or None.

        A forwarded command does not name its sender, and the handshake usually predates the capture. But only
        a follower forwards commands, from its own host, and it uses one connection for them (COMMIT-12).
        """
        target = self._forwarders.get((connection, address))
        leader = None if target is None else self.name(connection, target)
        if leader is None:
            return None
        followers = [end for end, its_leader in self._followers.items() if its_leader == leader]
        # All loopback addresses are one host, on which a node need not dial from the address that it binds.
        if not address.startswith(_LOOPBACK):
            host = address.rpartition(":")[0]
            followers = [end for end in followers if end[1].rpartition(":")[0] == host]
        candidates = {self.name(*end) for end in followers}  # None stands for a follower without a name
        for end, its_target in self._forwarders.items():
            if self.name(end[0], its_target) == leader and (taken := self.name(*end)):
                candidates.discard(taken)
        return candidates.pop() if len(candidates) == 1 else None

    def _learn_from_log_request(self, event: FrameEvent) -> None:
        if event.source is None or event.target is None or isinstance(event.decoded, PayloadError):
            return
        end = (event.connection, event.source)
        if end in self._introduced:
            return
        match event.decoded["message"]:
            case {"op": "read", "reader": [str(node), *_]} if node.isascii():  # READ-5
                if _NODE_ID.fullmatch(node.encode()):
                    self._keep(*end, node)
            case {"op": "append"}:
                _remember(self._forwarders, end, event.target)
            case _:
                pass

    def _learn_from(self, event: FrameEvent, address: str) -> None:
        known = self._known.get((event.connection, address), "")
        if known.endswith(CLIENT_SUFFIX) or not _NODE_ID.fullmatch(event.frame.name):
            return
        node = event.frame.name.decode()
        message = event.decoded if event.frame.type == PEER_LIST else None
        fields: Mapping[str, Any] = (
            {} if message is None or isinstance(message, PayloadError) else message.fields
        )
        if "lane" in fields:
            self._introduced[event.connection, address] = None
            if len(self._introduced) > KNOWN_MAX:
                self._introduced.popitem(last=False)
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


def _remember(table: dict[_End, str], end: _End, value: str) -> None:
    table.pop(end, None)
    table[end] = value
    if len(table) > FOLLOWERS_MAX:
        del table[next(iter(table))]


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
        if address is None:
            return None
        return names.name(connection, address) or names.deduce(connection, address) or address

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

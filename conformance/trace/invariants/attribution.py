"""Attributes Raft messages to their senders and receivers, and matches responses to requests.

The proxy records a frame as its sender wrote it, after the whole frame came in and before it goes out. Two
facts follow, and all invariants rest on them:

- A frame shows what its sender wrote, even if the frame was lost later.
- A frame cannot depend on a frame that was recorded later.

Nothing else is known about time. Two frames that one sender wrote on two connections may be recorded in the
other order.
"""

from collections import OrderedDict
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import NamedTuple, Self

from conformance.trace.invariants.violation import trim
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.wire.examine import examine
from conformance.wire.frame import Frame
from conformance.wire.message import Message, PayloadError, Server

REQUESTS = ("VOTE_REQUEST", "PRE_VOTE_REQUEST", "APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ")
ANSWERS = {
    "VOTE_RESPONSE": "VOTE_REQUEST",
    "PRE_VOTE_RESPONSE": "PRE_VOTE_REQUEST",
    "APPEND_ENTRIES_RES": "APPEND_ENTRIES_REQ",
    "INSTALL_SNAPSHOT_RES": "INSTALL_SNAPSHOT_REQ",
}
REQUESTS_OPEN_MAX = 4096
"""The maximum number of requests to remember per connection. Responses to older requests are not judged."""
CONNECTIONS_MAX = 10_000
"""The maximum number of connections to track. Beyond it, the least recently used is forgotten.

The limit is needed because a capture may never show that a connection was closed.
"""

UNDER_TEST = "node"
SUITE = "suite"
CLIENT = "client"


@dataclass(frozen=True, slots=True)
class Party:
    """The identity of one end of a connection, as announced in its hello."""

    node: str
    server: Server | None = None
    """The node id and storage id, or None if the hello was not recorded."""
    boot: bytes = b""
    role: str = UNDER_TEST
    cluster_id: bytes | None = None
    tamper_count: int = 0
    """The number of times the suite has tampered with this node's disk. Each time voids the node's earlier
    promises.
    """

    @property
    def key(self) -> tuple[Server, int]:
        """The identity under which this server's votes and acknowledgments are tracked. It requires a hello."""
        assert self.server is not None, f"{self.node} has sent no hello"
        return self.server, self.tamper_count


@dataclass(frozen=True, slots=True)
class Observed:
    """A decoded Raft message with its sender, its receiver and its position in the trace."""

    index: int
    """The index of the message's record in the trace."""
    time: float
    connection: int
    sender: Party
    receiver: Party
    message: Message
    is_lost: bool = False
    """Whether the simulated network dropped the message."""
    asked: Observed | None = None
    """The request that this response answers, if known. Its entries and data are reduced to their lengths."""
    is_unrequested: bool = False
    """Whether this is a response to a request that was never sent on its connection."""

    @property
    def kind(self) -> str:
        """The message type, such as "VOTE_REQUEST"."""
        return self.message.kind

    @property
    def term(self) -> int:
        """The value of the message's `term` field."""
        term: int = self.message["term"]
        return term

    @property
    def is_under_test(self) -> bool:
        """Whether the sender is a node under test whose hello was recorded. Only such senders are judged."""
        return self.sender.role == UNDER_TEST and self.sender.server is not None


class _Request(NamedTuple):
    """A remembered request, without its entries or snapshot data, and the digest of its payload."""

    seen: Observed
    digest: bytes

    @classmethod
    def of(cls, seen: Observed, frame: Frame) -> Self:
        fields = seen.message.fields
        large = {name: range(len(fields[name])) for name in ("entries", "data") if name in fields}
        kept = replace(seen.message, fields={**fields, **large}) if large else seen.message
        return cls(replace(seen, message=kept), blake2b(frame.payload, digest_size=16).digest())


@dataclass(slots=True)
class _Connection:
    parties: dict[str, Party] = field(default_factory=dict[str, Party])
    requests: dict[tuple[str, int], _Request | None] = field(
        default_factory=dict[tuple[str, int], "_Request | None"]
    )
    """The requests sent so far, by (kind, seq). The value is None if two different requests used
    the same key.
    """
    has_forgotten: bool = False
    """Whether any request was evicted or ambiguous, so that an unmatched response may still be legitimate."""
    closed: int = 0


def _is_scripted(record: Sent) -> bool:
    """Return whether the frame's detail says that the suite sent it."""
    return "scripted" in record.detail.split()


class Attribution:
    """A reader that extracts Raft messages from trace records, and tracks which nodes the suite controls."""

    def __init__(self, *, complete: bool) -> None:
        self.complete = complete
        """Whether the checker knows every frame since the nodes' data directories were created."""
        self.lacks_hello = False
        """Whether a Raft message was seen whose sender or receiver had not identified itself in a hello."""
        self.problems: list[PayloadError] = []
        """The schema errors of the most recent frame."""
        self.scripted: set[str] = set()
        self.tampered: dict[str, int] = {}
        self._connections: OrderedDict[int, _Connection] = OrderedDict()
        self._rewound_boots: dict[str, set[bytes]] = {}
        """For each node with a `rewinding` mark, the boot ids whose further messages count as never sent."""

    def is_honest(self, nodes: set[str]) -> bool:
        """Return whether none of the given nodes is played by the suite or has had its disk tampered with."""
        return not (nodes & self.scripted or nodes & self.tampered.keys())

    def read(self, index: int, record: Record) -> Observed | None:
        """Process the record at `index`, and return its Raft message, or None if it has none."""
        self.problems = []
        match record:
            case Sent():
                return self._sent(index, record)
            case Closed(connection=number, how=how):
                self._closed(number, how)
            case Marked(node=str(node), event="scripted"):
                self.scripted.add(node)
            case Marked(node=str(node), event="tampered"):
                self.tampered[node] = self.tampered.get(node, 0) + 1
            case Marked(node=str(node), event="rewinding"):
                parties = (connection.parties.get(node) for connection in self._connections.values())
                self._rewound_boots[node] = {party.boot for party in parties if party is not None}
            case Opened() | Raw() | Marked():
                pass
        return None

    def party(self, record: Sent | Raw) -> Party | None:
        """Return the identity of a record's sender, or None if the record does not name one."""
        if record.source is None:
            return None
        connection = self._connections.get(record.connection)
        found = connection.parties.get(record.source) if connection is not None else None
        party = found or Party(record.source, role=self._role(record.source, member=True))
        return replace(party, role=SUITE) if isinstance(record, Sent) and _is_scripted(record) else party

    def _sent(self, index: int, record: Sent) -> Observed | None:
        found = examine(record.frame, None)
        if found.problems and self._must_be_hello(record):
            # A hello whose key `version` is misspelled would otherwise be told that it lacks `peers`.
            found = examine(record.frame, True)
        kind = found.kind
        self.problems = found.problems
        if found.problems or not (kind in REQUESTS or kind in ANSWERS or kind == "PEER_LIST.hello"):
            return None
        seen = Message(kind, found.name, found.fields)
        connection = self._connections.setdefault(record.connection, _Connection())
        self._connections.move_to_end(record.connection)
        if trim(self._connections, CONNECTIONS_MAX):
            self.complete = False  # messages on a forgotten connection have no known sender
        if kind == "PEER_LIST.hello":
            self._hello(connection, record, seen)
            return None
        if record.source is None or record.target is None or record.source == record.target:
            self.complete = False  # a message whose sender or receiver is unknown
            self.lacks_hello = True
            return None
        sender = self._end_of(connection, record.source)
        if sender.boot in self._rewound_boots.get(sender.node, ()):
            return None
        receiver = self._end_of(connection, record.target)
        if sender.server is None or receiver.server is None:
            self.complete = False
            self.lacks_hello = True
        return self._pair(connection, index, record, seen, sender, receiver)

    def _must_be_hello(self, record: Sent) -> bool:
        """Return whether a frame is a PEER_LIST whose sender has sent no valid hello on that connection."""
        connection = self._connections.get(record.connection)
        has_sent_hello = connection is not None and record.source in connection.parties
        return self.complete and record.frame.kind == "PEER_LIST" and not has_sent_hello

    def _pair(
        self, connection: _Connection, index: int, record: Sent, seen: Message, sender: Party, receiver: Party
    ) -> Observed:
        """Build the `Observed` for a message. Remember a request, or link a response to its request."""
        lost = record.fate == "dropped" or "dropped" in record.detail  # alone, or after other faults
        seq = seen["seq"]
        request = connection.requests.get((ANSWERS[seen.kind], seq)) if seen.kind in ANSWERS else None
        asked = request.seen if request is not None else None
        unrequested = seen.kind in ANSWERS and asked is None and not connection.has_forgotten
        found = Observed(
            index,
            record.time,
            record.connection,
            sender,
            receiver,
            seen,
            lost,
            asked,
            unrequested and self.complete,
        )
        if seen.kind in REQUESTS:
            new = _Request.of(found, record.frame)
            first = connection.requests.setdefault((seen.kind, seq), new)
            if first is None or first.digest != new.digest:
                connection.requests[seen.kind, seq] = None
                connection.has_forgotten = True
            connection.has_forgotten |= trim(connection.requests, REQUESTS_OPEN_MAX)
        return found

    def _hello(self, connection: _Connection, record: Sent, hello: Message) -> None:
        node = record.source or hello.name
        if node in connection.parties or node != hello.name or record.source == record.target:
            return
        role = SUITE if _is_scripted(record) else self._role(node, member=hello.get("member", True))
        connection.parties[node] = Party(
            node,
            Server(node, hello["store_id"]),
            hello["boot_id"],
            role,
            hello.get("cluster_id"),
            self.tampered.get(node, 0),
        )

    def _end_of(self, connection: _Connection, node: str) -> Party:
        return connection.parties.get(node) or Party(node, role=self._role(node, member=True))

    def _role(self, node: str, *, member: bool) -> str:
        if node in self.scripted:
            return SUITE
        return UNDER_TEST if member else CLIENT

    def _closed(self, number: int, how: str) -> None:
        connection = self._connections.get(number)
        if connection is None:
            return
        connection.closed += 1
        if how == "reset" or connection.closed > 1:
            del self._connections[number]

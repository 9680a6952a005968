"""A builder for handwritten traces that takes one call per message, and fills in hellos and
sequence numbers.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from conformance.trace.invariants import Violation, check
from conformance.trace.record import Closed, Fate, Marked, Raw, Record, Sent
from conformance.wire.frame import Frame
from conformance.wire.message import Entry, Message, Server, encode, encode_configuration, message
from tests.conformance.valid_messages import valid

CLUSTER_ID = b"a cluster's name"


@dataclass(slots=True)
class Node:
    """A node in a trace, with its current storage id and boot count."""

    server: Server
    boot: int = 1

    @property
    def boot_id(self) -> bytes:
        return f"{self.server.node_id} boot {self.boot}".encode().rjust(16, b"-")


@dataclass(frozen=True, slots=True)
class SentRequest:
    """A request that was added to the trace, with the connection on which to answer it."""

    connection: int
    source: str
    target: str
    message: Message

    @property
    def term(self) -> int:
        term: int = self.message["term"]
        return term


class Script:
    """A trace under construction. Log positions are (index, term) pairs, as in the specification.

    The nodes are called n1, n2 and so on. `members` lists all of them, with their initial storage ids.
    """

    def __init__(self, size: int = 3, *, scripted: Sequence[str] = ()) -> None:
        self.records: list[Record] = []
        self.nodes = {f"n{n}": Node(Server(f"n{n}", bytes([n]) * 16)) for n in range(1, size + 1)}
        self.members = tuple(node.server for node in self.nodes.values())
        self.changes: dict[int, bytes] = {}
        """The encoded configurations after entry 1, by log index."""
        self.fate: Fate = "passed"
        """What the proxy does with the frames that are added from now on, such as passing or holding them."""
        self._connection_ids: dict[tuple[str, str], int] = {}
        self._connections = 0
        self._seq = 0
        for node in scripted:
            self.mark(node, "scripted")

    def violated_invariants(self, *, complete: bool = True) -> list[str]:
        """Check the trace, and return the distinct ids of the violated invariants in order of detection."""
        return list(dict.fromkeys(violation.invariant for violation in self.violations(complete=complete)))

    def violations(self, *, complete: bool = True) -> list[Violation]:
        return check(self.records, complete=complete)

    # --------------------------------------------------------------------- nodes and connections

    def mark(self, node: str | None, event: str, text: str = "") -> None:
        self.records.append(Marked(self._now(), node, event, text))

    def restart(self, node: str) -> None:
        """Kill a node and restart it with the same disk, which resets its connections."""
        self.nodes[node].boot += 1
        self._reset_connections(node)

    def wipe(self, node: str) -> None:
        """Kill a node and restart it with an empty disk, which gives it a new storage id."""
        self.nodes[node].server = Server(node, bytes([self.nodes[node].server.store_id[0] + 100]) * 16)
        self.restart(node)

    def _reset_connections(self, node: str) -> None:
        for pair in [pair for pair in self._connection_ids if node in pair]:
            self.records.append(Closed(self._now(), self._connection_ids.pop(pair), node, "reset"))

    def new_connection(self, source: str, target: str) -> int:
        """Open a new connection with both hellos, and return its id. Later requests from `source` use it."""
        self._connections += 1
        self._connection_ids[source, target] = self._connections
        for who, other in ((source, target), (target, source)):
            self._send(self._connections, who, other, encode(self._hello(who)))
        return self._connections

    def _hello(self, name: str) -> Message:
        node = self.nodes[name]
        ids = {"store_id": node.server.store_id, "boot_id": node.boot_id}
        return valid("PEER_LIST.hello", name, **ids, expected_size=len(self.members))

    def raw(self, source: str, target: str, data: bytes) -> None:
        connection = self._connection_ids.get((source, target)) or self.new_connection(source, target)
        self.records.append(Raw(self._now(), connection, source, target, data, "no frame"))

    def frame(self, source: str, target: str, frame: Frame, detail: str = "") -> None:
        """Add an arbitrary frame, valid or not, on the connection from `source` to `target`."""
        connection = self._connection_ids.get((source, target)) or self.new_connection(source, target)
        self._send(connection, source, target, frame, detail)

    # ---------------------------------------------------------------------------------- requests

    def ask(self, kind: str, source: str, target: str, **fields: Any) -> SentRequest:
        """Add a request on the connection from `source` to `target`, and return it so that it can
        be answered.
        """
        connection = self._connection_ids.get((source, target)) or self.new_connection(source, target)
        self._seq += 1
        asked = SentRequest(connection, source, target, message(kind, source, **{"seq": self._seq} | fields))
        self._send(connection, source, target, encode(asked.message))
        return asked

    def ask_vote(
        self,
        source: str,
        target: str,
        term: int,
        last: tuple[int, int] = (0, 0),
        *,
        formation: bool = False,
        pre: bool = False,
        members: Sequence[Server] | None = None,
        **fields: Any,
    ) -> SentRequest:
        """Add a vote request. `term` is the election's term, or the candidate's current term for a pre-vote."""
        return self.ask(
            "PRE_VOTE_REQUEST" if pre else "VOTE_REQUEST",
            source,
            target,
            term=term,
            last_log_index=last[0],
            last_log_term=last[1],
            formation=formation,
            members=self.members if members is None else members,
            **fields,
        )

    def append(
        self,
        source: str,
        target: str,
        term: int,
        prev: tuple[int, int] = (0, 0),
        terms: Sequence[int] = (),
        *,
        commit: int = 0,
        salt: str = "",
        **fields: Any,
    ) -> SentRequest:
        """Add an AppendEntries request with one entry after `prev` for each of `terms`.

        Entries with the same index and term have the same data, unless `salt` differs.
        """
        fields.setdefault("entries", [self.entry(prev[0] + at, of, salt) for at, of in enumerate(terms, 1)])
        return self.ask(
            "APPEND_ENTRIES_REQ",
            source,
            target,
            term=term,
            prev_log_index=prev[0],
            prev_log_term=prev[1],
            leader_commit=commit,
            **fields,
        )

    def change(self, index: int, voters: str, outgoing: str = "") -> None:
        """Make entry `index` a configuration change. `voters` and `outgoing` are space-separated node ids."""
        new, old = ([self.nodes[name].server for name in names.split()] for names in (voters, outgoing))
        self.changes[index] = encode_configuration(CLUSTER_ID, new, outgoing=old)

    def entry(self, index: int, term: int, salt: str = "") -> Entry:
        if index == 1:
            return Entry(term, "members", encode_configuration(CLUSTER_ID, self.members))
        if index in self.changes:
            return Entry(term, "members", self.changes[index])
        return Entry(term, "command", f"command {index} of term {term}{salt}".encode())

    def snapshot(self, source: str, target: str, term: int, last: tuple[int, int]) -> SentRequest:
        """Add an InstallSnapshot request that carries a whole snapshot, up to position `last`, in one chunk."""
        return self.ask(
            "INSTALL_SNAPSHOT_REQ",
            source,
            target,
            term=term,
            last_included_index=last[0],
            last_included_term=last[1],
            members=self.members,
            configuration=encode_configuration(CLUSTER_ID, self.members),
            size=0,
            checksum=0,
            offset=0,
            data=b"",
            done=True,
        )

    # --------------------------------------------------------------------------------- responses

    def answer(self, kind: str, asked: SentRequest, *, term: int | None = None, **fields: Any) -> None:
        """Add a response to `asked`. `term` is the responder's term, which defaults to that of the request."""
        term = asked.term if term is None else term
        given = {"term": term, "request_term": asked.term, "seq": asked.message["seq"]} | fields
        response = message(kind, asked.target, **given)
        self._send(asked.connection, asked.target, asked.source, encode(response))

    def grant(self, asked: SentRequest, *, granted: bool = True, **fields: Any) -> None:
        kind = asked.message.kind.replace("REQUEST", "RESPONSE")
        self.answer(kind, asked, vote_granted=granted, **fields)

    def deny(self, asked: SentRequest, **fields: Any) -> None:
        self.grant(asked, granted=False, **fields)

    def ack(self, asked: SentRequest, match: int | None = None, **fields: Any) -> None:
        """Acknowledge a request's entries, by default all of them, or report that its snapshot was
        installed.
        """
        request = asked.message
        if request.kind == "INSTALL_SNAPSHOT_REQ":
            last = request["last_included_index"]
            self.answer(
                "INSTALL_SNAPSHOT_RES", asked, last_included_index=last, offset=0, installed=True, **fields
            )
            return
        end = request["prev_log_index"] + len(request["entries"])
        self.answer(
            "APPEND_ENTRIES_RES", asked, success=True, match_index=end if match is None else match, **fields
        )

    def refuse(self, asked: SentRequest, hint: tuple[int, int | None] | None = None, **fields: Any) -> None:
        """Reject an AppendEntries request. `hint` is the pair (conflict_index, conflict_term)."""
        hints: dict[str, Any] = {} if hint is None else {"conflict_index": hint[0]}
        if hint is not None and hint[1] is not None:
            hints["conflict_term"] = hint[1]
        self.answer("APPEND_ENTRIES_RES", asked, success=False, match_index=0, **hints, **fields)

    # ------------------------------------------------------------------------ multi-message steps

    def elect(
        self, leader: str, term: int, *by: str, last: tuple[int, int] = (0, 0), formation: bool = False
    ) -> None:
        """Add an election in which `leader` asks every node for a vote, and only the nodes `by` grant one."""
        for other in self.nodes:
            if other != leader:
                asked = self.ask_vote(leader, other, term, last, formation=formation)
                if other in by:
                    self.grant(asked)

    def replicate(
        self,
        leader: str,
        term: int,
        prev: tuple[int, int],
        terms: Sequence[int],
        *to: str,
        commit: int = 0,
    ) -> None:
        """Send entries from `leader` to each node in `to`, and add their acknowledgements."""
        for other in to:
            self.ack(self.append(leader, other, term, prev, terms, commit=commit))

    def form(self, leader: str = "n1") -> None:
        """Form the cluster in term 1: all nodes vote for `leader`, which replicates and commits entry 1."""
        others = [node for node in self.nodes if node != leader]
        self.elect(leader, 1, *others, formation=True)
        self.replicate(leader, 1, (0, 0), [1], *others)
        self.replicate(leader, 1, (1, 1), [], *others, commit=1)

    def _send(self, connection: int, source: str, target: str, frame: Frame, detail: str = "") -> None:
        self.records.append(Sent(self._now(), connection, source, target, frame, self.fate, detail))

    def _now(self) -> float:
        return len(self.records) / 1000

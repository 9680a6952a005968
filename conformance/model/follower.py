"""A simulated follower, which stores and answers what the node under test sends while it is the leader."""

from dataclasses import dataclass, field
from typing import Any

from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log, checking, common_prefix, merge_entries, require, term_at
from conformance.model.leader import Leadership

type Fields = dict[str, Any]


@dataclass(slots=True)
class Follower:
    """The state of a simulated peer during one term in which the node under test is the leader."""

    peer: Peer
    leadership: Leadership
    log: Log
    sends_hints: bool
    """Whether the follower's rejections carry conflict hints."""
    pending: list[tuple[int, Received]] = field(default_factory=list[tuple[int, Received]])
    """The leader's requests that the peer has not responded to, oldest first, each with its request number."""
    requests: int = 0
    sent: int = 0
    """The highest log index that the leader has sent to the peer."""
    snapshot: tuple[object, bytes] = (None, b"")
    """The last index and checksum of the snapshot that the peer is receiving, and its data so far."""
    responses: list[tuple[Received, Fields]] = field(default_factory=list[tuple[Received, Fields]])
    """The requests that the peer has answered on its current connection, each with the response's fields."""

    def respond(self, *, is_partial: bool = False) -> Fields:
        """Answer the oldest pending request correctly, and return the response's fields.

        With `is_partial`, acknowledge all but the last entry, and leave the request pending (APPEND-8).
        """
        number, request = self.pending.pop(0)
        if request.kind == "INSTALL_SNAPSHOT_REQ":
            fields = self._store_chunk(request)
            match = request["last_included_index"] if fields["installed"] else 0
        elif term_at(self.log, request["prev_log_index"]) != request["prev_log_term"]:
            fields = {"success": False, "match_index": 0, **self._conflict_hints(request["prev_log_index"])}
            match = 0
        else:
            match = self._store_entries(number, request, is_partial=is_partial)
            fields = {"success": True, "match_index": match}
        self.leadership.on_answer(self.peer.server, number, match)
        self.responses.append((request, fields))
        self.peer.answer(request, **fields)
        return fields

    def respond_to_all(self) -> None:
        """Answer every pending request."""
        while self.pending:
            self.respond()

    def _conflict_hints(self, prev: int) -> Fields:
        """Return the hints for the rejection of a request that follows the index `prev`."""
        if not self.sends_hints:
            return {}
        term = term_at(self.log, prev)
        if term is None:
            return {"conflict_index": len(self.log) + 1}
        return {"conflict_term": term, "conflict_index": [entry.term for entry in self.log].index(term) + 1}

    def _store_entries(self, number: int, request: Received, *, is_partial: bool) -> int:
        """Store the entries of a request that matches the log, and return the index to acknowledge."""
        leadership = self.leadership
        server = self.peer.server
        prev = request["prev_log_index"]
        self.log = merge_entries(self.log, prev, tuple(request["entries"]))
        match: int = prev + len(request["entries"])
        if is_partial and match > leadership.match[server]:
            match -= 1
            self.pending.insert(0, (number, request))
        commit = min(match, request["leader_commit"])
        leadership.known_commit[server] = max(leadership.known_commit[server], commit)
        return match

    def _store_chunk(self, request: Received) -> Fields:
        """Check a snapshot chunk from the leader, store it, and return the response's fields."""
        index = request["last_included_index"]
        identity = index, request["checksum"]
        receiving, part = self.snapshot
        if receiving != identity:
            part = b""
        is_wanted = request["offset"] == len(part)
        if is_wanted:
            part += request["data"]
        with checking(request):
            self.leadership.check_chunk(request.message, part if is_wanted else b"")
            require(len(part) <= request["size"], "SNAP-3", "no more bytes than its size", "size")
        is_installed = is_wanted and request["done"]
        self.snapshot = (None, b"") if is_installed else (identity, part)
        leader_log = self.leadership.server.log
        if is_installed and common_prefix(self.log, leader_log) < index:
            self.log = leader_log[:index]
        return {"last_included_index": index, "offset": len(part), "installed": is_installed}

"""Checks the responses that the actors `$kv`, `$log` and `$cluster` give to clients (spec/launch.md)."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from conformance.model.basics import Log, all_servers, common_prefix, configuration, require, require_equal
from conformance.model.leader import Leadership, Read
from conformance.model.machine import StateMachine, read_command
from conformance.model.server import RaftServer
from conformance.outcome import WRONG_ANSWER
from conformance.wire.message import Entry
from conformance.wire.msgpack_writer import is_dict

_NO_EFFECT = ("not_leader", "overloaded", "bad_request")


@dataclass(slots=True)
class ClientRequest:
    """A request that a client sent to one of the node's actors, and its response once that has arrived."""

    actor: str
    request: dict[str, Any]
    leadership: Leadership | None
    """The node's leadership when the request was sent, or None if the node was not the leader."""
    after: int
    """The request's entry must have a higher index. This starts as the length of the node's log."""
    read: Read | None = None
    """The state of the request if it is a read that bypasses the log, and otherwise None."""
    answer: dict[str, Any] | None = None
    sent_log: Log = ()
    """The leader's log up to the entry for this request, once it has sent that entry to a follower."""

    @property
    def has_succeeded(self) -> bool:
        """Whether the node has responded that the request succeeded."""
        if self.answer is None:
            return False
        return _reports_index(self, self.answer) or _reports_change_done(self, self.answer)

    @property
    def is_command(self) -> bool:
        """Whether the leader must append a command entry to serve the request."""
        return self.actor != "$cluster" and self.read is None

    def is_in(self, entry: Entry) -> bool:
        """Return whether the log entry `entry` contains this request as its command (KV-4)."""
        if entry.kind != "command" or self.actor != "$kv":
            return False
        command = read_command(entry.data)
        return is_dict(command) and self.request.items() <= command.items()

    def is_appended(self, log: Log) -> bool:
        """Return whether `log` contains an entry for this request."""
        return any(map(self.is_in, log[self.after :]))

    def on_elected(self, leadership: Leadership) -> None:
        """Allow the node to serve this unanswered request in the new term that it has won.

        Another leader may have shortened the node's log since the request was sent, so the new term can start
        at a lower index than the old one.
        """
        self.after = min(self.after, leadership.first - 1)
        if self.read is None:
            return
        if self.read.is_confirmed:
            self.read.first = min(self.read.first, leadership.first)
        else:  # the node may ask again (READ-3)
            self.leadership = leadership
            self.read = leadership.on_read(self.read.index_min)


def record_command(server: RaftServer, index: int, asks: Iterable[ClientRequest]) -> None:
    """Find the request that the leader's new entry at `index` serves, if it holds a `$kv` write.

    Args:
        server: The model of the leader, whose log has the entry.
        index: The index of the entry.
        asks: The requests that the node has neither completed nor refused.

    Raises:
        Violation: In a basic trial, the write is not one of `asks`, or the log has it already.
    """
    entry = server.log[index - 1]
    command = read_command(entry.data) if entry.kind == "command" else None
    if not is_dict(command) or command.get("op") in (None, "get"):
        return
    for ask in asks:
        if not ask.sent_log and ask.after < index and ask.is_in(entry):
            ask.sent_log = server.log[:index]
            return
    expected = f"entry {index} to hold a command that a client is waiting for, and only once"
    require(not server.is_basic, "KV-4", expected, "entries")


def is_ahead_of_model(server: RaftServer, ask: ClientRequest, answer: dict[str, Any]) -> bool:
    """Return whether a response to a client may depend on log entries that the model has not seen yet.

    The model learns a leader's log from its AppendEntries requests. A sole voter can commit an entry and
    respond
    before it sends the entry to anyone, so the check of such a response has to wait.
    """
    if _reports_change_done(ask, answer):
        return configuration(server.log).voters == (server.me,) and not _is_change_committed(server, ask)
    return _reports_index(ask, answer) and bool(answer["index"] > len(server.log))


def check_answer(server: RaftServer, ask: ClientRequest, answer: dict[str, Any]) -> None:
    """Check the node's response to a client request, and raise `Violation` if it is incorrect.

    Call this only once `is_ahead_of_model` is false, or the node has stopped leading.
    """
    if ask.actor == "$cluster":
        if _reports_change_done(ask, answer):
            is_right = _is_change_committed(server, ask)
            require(is_right, "MEMBERS-7", "done only after the requested configuration is committed")
            server.events.append("change done")
    elif not _reports_index(ask, answer):
        if ask.sent_log and (answer.get("definite") or answer.get("code") in _NO_EFFECT):
            # Another server may still commit the entry after the node has removed it from its own log.
            committed = server.log[: server.commit_max]
            is_superseded = common_prefix(ask.sent_log, committed) < min(len(ask.sent_log), len(committed))
            expected = f"no definite failure, because entry {len(ask.sent_log)} holds the command"
            require(is_superseded, "COMMIT-4", expected)
    elif ask.leadership is None:
        rule = "READ-3" if ask.request["op"] in ("get", "read") else "KV-2"
        require(False, rule, "a rejection, because the node is not the leader", observed=WRONG_ANSWER)
    elif ask.read is not None:
        _check_read(server, ask, ask.read, answer)
    else:
        _check_command(server, ask, answer)


def _check_read(server: RaftServer, ask: ClientRequest, read: Read, answer: dict[str, Any]) -> None:
    """Check that a read was confirmed by a quorum, and that it is not stale (READ-1, READ-2)."""
    expected = "no response before a quorum confirms the leadership"
    require(read.is_confirmed, "READ-2", expected, observed="served a read without a quorum")
    server.events.append("read")
    if ask.actor == "$kv":
        indexes = range(read.index_min, max(read.index_min, server.commit_max) + 1)
        values = (StateMachine(server.log[:index]).values.get(ask.request["key"]) for index in indexes)
        expected = f"a committed value that includes entry {read.index_min}"
        require(answer.get("value") in values, "READ-1", expected, observed=WRONG_ANSWER)
    if server.is_basic:
        return
    index = answer["index"]
    require(server.commit_max >= read.first, "READ-1", "no response before its no-op is committed")
    low = max(read.index_min, read.first)
    high = server.commit_max
    require(low <= index <= high, "READ-1", f"a read index from {low} to {high}")
    if ask.actor == "$kv":
        value = StateMachine(server.log[:index]).values.get(ask.request["key"])
        require_equal(answer.get("value"), value, "READ-1", f"the value at index {index}")


def _check_command(server: RaftServer, ask: ClientRequest, answer: dict[str, Any]) -> None:
    """Check that a successful command is committed, and that its result is correct (COMMIT-3, COMMIT-4)."""
    index: int = answer["index"]
    if ask.leadership is not None and ask.leadership.term == server.term and server.role == "leader":
        ask.leadership.check_commit(index)
    require(ask.after < index <= server.commit_max, "COMMIT-4", "success only for a new, committed entry")
    entry = server.log[index - 1]
    require(ask.is_in(entry), "COMMIT-4", f"no success, because entry {index} holds another command")
    require_equal(answer.get("term"), entry.term, "KV-2", f"the term of entry {index}")
    result = StateMachine(server.log[:index]).result
    require_equal(answer.get("value"), result, "COMMIT-3", f"the result of entry {index}")
    server.events.append("command answered")


def _reports_index(ask: ClientRequest, answer: dict[str, Any]) -> bool:
    """Return whether a response reports a command or read as done. A `$kv` error may have an index too."""
    if ask.actor == "$kv":
        return bool(answer["ok"])
    return isinstance(answer.get("index"), int)


def _reports_change_done(ask: ClientRequest, answer: dict[str, Any]) -> bool:
    return ask.request["op"] == "change" and answer.get("result") == "done"


def _is_change_committed(server: RaftServer, ask: ClientRequest) -> bool:
    """Return whether the final configuration of the requested membership change is committed (MEMBERS-7)."""
    request = ask.request
    for index in range(ask.after + 1, server.commit_max + 1):
        members = configuration(server.log[:index])
        if (
            server.log[index - 1].kind == "members"
            and not members.outgoing
            and {*request["add"]} <= {each.node_id for each in members.voters}
            and {*request["learn"]} <= {each.node_id for each in members.learners}
            and {*request["remove"]}.isdisjoint(each.node_id for each in all_servers(members))
        ):
            return True
    return False

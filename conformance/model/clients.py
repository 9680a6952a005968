"""Models the replies that `$kv`, `$log` and `$cluster` may give to clients (spec/launch.md)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from conformance.model.basics import Log, all_servers, configuration, require, require_equal
from conformance.model.leader import Leadership, Read
from conformance.model.machine import StateMachine, read_command
from conformance.model.server import RaftServer
from conformance.wire.message import Entry
from conformance.wire.msgpack_writer import is_dict

_NO_EFFECT = ("not_leader", "overloaded", "bad_request")


@dataclass(slots=True)
class ClientRequest:
    """A request of a client."""

    actor: str
    request: dict[str, Any]
    leadership: Leadership | None
    """None if the node did not lead when it was asked."""
    after: int
    """The length of the log at that time."""
    read: Read | None = None
    """None unless it reads without an entry."""
    answer: dict[str, Any] | None = None

    @property
    def has_succeeded(self) -> bool:
        """Whether it has an answer that is no refusal."""
        return self.answer is not None and ("index" in self.answer or _reports_change_done(self, self.answer))

    @property
    def is_command(self) -> bool:
        """Whether it needs an entry of kind command."""
        return self.actor != "$cluster" and self.read is None

    def is_in(self, entry: Entry) -> bool:
        """Whether this entry holds the request (KV-4)."""
        if entry.kind != "command" or self.actor != "$kv":
            return False
        command = read_command(entry.data)
        return is_dict(command) and self.request.items() <= command.items()

    def is_appended(self, log: Log) -> bool:
        """Whether the log has got the request."""
        return any(map(self.is_in, log[self.after :]))


def is_ahead_of_model(server: RaftServer, ask: ClientRequest, answer: dict[str, Any]) -> bool:
    """Whether a leader's answer may depend on entries that no peer has seen. The only voter needs none."""
    if _reports_change_done(ask, answer):
        return configuration(server.log).voters == (server.me,) and not _is_change_committed(server, ask)
    return bool(answer.get("index", 0) > len(server.log))


def check_answer(server: RaftServer, ask: ClientRequest, answer: dict[str, Any]) -> None:
    """Checks the answer to a client, unless it `is_ahead`."""
    if ask.actor == "$cluster":
        if _reports_change_done(ask, answer):
            is_right = _is_change_committed(server, ask)
            require(is_right, "MEMBERS-7", "done only when a new entry with these members is committed")
            server.events.append("change done")
    elif "index" not in answer:
        is_unique = ask.request["op"] != "get"
        if ask.is_command and is_unique and (answer.get("definite") or answer.get("code") in _NO_EFFECT):
            require(not ask.is_appended(server.log), "COMMIT-4", "no failure, because the command is appended")
    elif ask.leadership is None:
        rule = "READ-3" if ask.request["op"] in ("get", "read") else "KV-2"
        require(False, rule, "a rejection, because the node is not the leader")
    elif ask.read is not None:
        _check_read(server, ask, ask.read, answer)
    else:
        _check_command(server, ask, answer)


def _check_read(server: RaftServer, ask: ClientRequest, read: Read, answer: dict[str, Any]) -> None:
    assert ask.leadership is not None, "only a leader to serve reads"
    index = answer["index"]
    require(read.is_confirmed, "READ-2", "no answer before a quorum has answered a later request")
    require(server.commit_max >= ask.leadership.first, "READ-1", "no answer before its no-op is committed")
    low = max(read.index_min, ask.leadership.first)
    high = server.commit_max
    require(low <= index <= high, "READ-1", f"an index from {low} to {high}")
    if ask.actor == "$kv":
        value = StateMachine(server.log[:index]).values.get(ask.request["key"])
        require_equal(answer.get("value"), value, "READ-1", f"the value at index {index}")
    server.events.append("read")


def _check_command(server: RaftServer, ask: ClientRequest, answer: dict[str, Any]) -> None:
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


def _reports_change_done(ask: ClientRequest, answer: dict[str, Any]) -> bool:
    return ask.request["op"] == "change" and answer.get("result") == "done"


def _is_change_committed(server: RaftServer, ask: ClientRequest) -> bool:
    """A change is done when its last entry is committed (MEMBERS-7)."""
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

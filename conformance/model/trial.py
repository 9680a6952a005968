"""Runs one trial, passing each message from the node to the model, and provides helpers for steps.

A wrong response fails immediately; a missing one fails only after the full timeout. To verify that
something does not happen, a step sends a fence request and waits for its response.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import count
from typing import Any, Final

from conformance.harness.connection import Connection, Received
from conformance.harness.node.power_cut import moment
from conformance.harness.peer.peer import Peer
from conformance.model.basics import Log, Violation, configuration, configuration_index, require, require_equal
from conformance.model.clients import ClientRequest, check_answer, is_ahead_of_model
from conformance.model.cluster import TrialCluster
from conformance.model.cluster_history import OBSERVER, ClusterHistory
from conformance.model.leader import Leadership
from conformance.model.machine import StateMachine
from conformance.model.plan import Choices, Plan
from conformance.model.server import RaftServer
from conformance.outcome import ExpectationFailed, blaming
from conformance.wire.describe import said, summary
from conformance.wire.message import Entry, Message, Server, decode_configuration, message

POLL_SECONDS: Final = 0.02
_RESPONSES: Final = ("VOTE_RESPONSE", "PRE_VOTE_RESPONSE", "APPEND_ENTRIES_RES", "INSTALL_SNAPSHOT_RES")
_LEADER_REQUESTS: Final = ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ")

type Transcript = list[tuple[str, Message | None]]
type PendingResponse = tuple[str, str] | None
"""The rule by which the node still owes something, and what that is."""


class TrialAbandoned(Exception):
    """The model cannot know the state of the node any more. The trial ends without a failure."""


@dataclass(slots=True)
class SentRequest:
    """A request to the node."""

    peer: Peer
    request: Message
    covered: Log = ()
    """The entries that a snapshot replaces."""
    at: float = field(default_factory=time.monotonic)
    pre_vote_round: int | None = None
    """The node's round when the request left."""
    answer: Received | None = None

    @property
    def is_answered(self) -> bool:
        """Whether the last answer has come (APPEND-8)."""
        answer = self.answer
        request = self.request
        if answer is None or not answer.get("success"):
            return answer is not None
        end = request["prev_log_index"] + len(request["entries"])
        return bool(answer["match_index"] >= end and answer["term"] >= request["term"])


@dataclass(slots=True)
class Follower:
    """A peer while the node leads."""

    log: Log
    open: list[tuple[int, Received]] = field(default_factory=list[tuple[int, Received]])
    """The requests that it has not answered, with their numbers."""
    requests: int = 0
    sent: int = 0
    """The highest index that it was sent."""
    snapshot: tuple[int, bytes] = (0, b"")
    """Checksum and first part of the snapshot that it is getting."""
    last_answer: tuple[Received, dict[str, Any]] | None = None


class Trial:
    """The node, the model of it, and the world around it."""

    def __init__(self, cluster: TrialCluster, plan: Plan, first: Entry, timeout_seconds: float) -> None:
        self.cluster = cluster
        self.plan = plan
        self.timeout_seconds = timeout_seconds
        self.caps = cluster.env.settings.caps
        self.observer = cluster.peers[OBSERVER]
        self.peers = [peer for peer in cluster.peers.values() if peer is not self.observer]
        self.server = RaftServer(cluster.scripted.server, decode_configuration(first.data).voters)
        self.history = ClusterHistory(
            plan, self.server.me, self.observer.server, first, has_store="replicas" in self.caps
        )
        self.transcript: Transcript = []
        """What the steps did, for people."""
        self.in_flight: list[SentRequest] = []
        self.past_requests: list[SentRequest] = []
        """Requests that may come once more."""
        self.compacted = 0
        """No snapshot that a step has caused ends after this index."""
        self.durable_point = 0
        """The moment in the trace of system calls of the last `promise`."""
        self.leadership: Leadership | None = None
        """That of the current term and boot, also after the node has stepped down."""
        self.followers: dict[Server, Follower] = {}
        self.node_requests: list[tuple[Received, float]] = []
        """The Raft requests of this boot, with the time of their arrival."""
        self.asks: dict[int, ClientRequest] = {}
        self.heard = self.timer = (0.0, 0.0)
        """Between these times the node last heard its leader, and last restarted its election timer."""
        self.has_lost_leader = False
        """Whether a leader has closed its connections during this boot of the node."""
        self.reconnections = Counter[str]()
        self._ids = count(100)
        self._sent: dict[int, SentRequest] = {}
        self._replies: dict[int, Received] = {}
        self._out_of_order: list[Received] = []
        """Requests of the leader that continue entries which the model has not seen yet."""
        self._seqs = set[int]()
        self._inspected: object = None
        self._uninspected: list[tuple[str, str]] = []
        """For each request since the last inspection, the rules that decided about log and commit index."""
        self._unknown_outcome: list[ClientRequest] = []
        """Asks that ended without an outcome. Their entries may be in the node's log, and in no request."""

    def record(self, text: str, about: Message | None = None) -> None:
        """Adds a sentence to the story. It ends with the message, if there is one."""
        self.transcript.append((text, about))

    def on_killed(self, rule: str) -> None:
        """The node was killed."""
        self.server.restart(rule)
        self.has_lost_leader = False
        self.leadership = None
        self._inspected = None
        self.timer = (0.0, 0.0)
        for each in (
            self.node_requests,
            self.asks,
            self.in_flight,
            self.reconnections,
            self._out_of_order,
            self._seqs,
        ):
            each.clear()

    def allow_fast_failover(self) -> None:
        """Record that the leader closes its connections, perhaps including the node's redial.

        The node may then request and grant pre-votes early, but need not (ELECT-1, PREVOTE-2).
        """
        self.has_lost_leader = True
        self.heard = (-math.inf, self.heard[1])
        self.timer = (-math.inf, self.timer[1])

    @property
    def may_suspect_leader(self) -> bool:
        """Whether the node has heard no leader since its leader closed its connections (ELECT-1)."""
        return self.heard[0] == -math.inf

    # What the node sends

    def read_arrivals(self) -> None:
        """Gives everything that has arrived to the model."""
        queue = self.cluster.arrivals.queue
        while queue:
            received, at = queue.popleft()
            if self.cluster.is_current(received.connection):
                with checking(received):
                    self._read(received, at)
        for id in [id for id in self.asks if id in self._replies]:
            with checking(self._replies[id]):
                answer = self._value(id)
                server = self.server
                ask = self.asks[id]
                if not is_ahead_of_model(server, ask, answer):
                    self._read_reply(self.asks.pop(id), answer)
                elif server.role != "leader":
                    if ask.leadership is not None and configuration(server.log).voters == (server.me,):
                        raise TrialAbandoned  # it was deposed before a peer saw what it had committed alone
                    self._read_reply(self.asks.pop(id), answer)

    def _read(self, received: Received, at: float) -> None:
        kind = received.kind
        if kind == "MALFORMED":
            raise Violation(received["error"].rule, "a valid frame", got=str(received["error"]))
        if kind == "ASK_RES":
            self._replies[received["id"]] = received
        elif kind == "ERROR":
            require(received["code"] != "STALE_DATA", "LEADER-10", "no STALE_DATA, because no data was lost")
        elif kind in _RESPONSES:
            sent = self._sent.get(received["seq"])
            require(sent, "TERM-3", "the seq of a request", "seq")
            if sent is not None and not sent.is_answered:
                sent.answer = received
                self.record_durable_point()
        elif kind in (*_LEADER_REQUESTS, "VOTE_REQUEST", "PRE_VOTE_REQUEST", "TIMEOUT_NOW"):
            self.node_requests.append((received, at))
            self._read_request(received)

    def record_durable_point(self) -> None:
        """The model relies on what the node has said so far. So the power can fail only later."""
        self.durable_point = moment(self.cluster.calls) if self.cluster.node.under else 0

    def _read_request(self, received: Received) -> None:
        server = self.server
        kind = received.kind
        if kind == "PRE_VOTE_REQUEST":
            may_time_out = self.cluster.has_short_timeout or self.has_lost_leader
            require(may_time_out, "ELECT-1", "no pre-vote before the election timeout")
            if received["term"] == server.term and received["seq"] not in self._seqs:
                self._seqs.add(received["seq"])
                server.on_pre_vote_round(received["seq"])
            return
        if received["term"] > server.term:
            self._on_campaign(received["term"])
        if received["term"] < server.term:
            return
        if kind == "VOTE_REQUEST":
            if server.role == "candidate":
                server.check_candidacy(received.message)
            return
        if self.leadership is None:
            self.leadership = Leadership(server)
            self.followers = {}
            for ask in self.asks.values():
                if ask.read is not None and not ask.read.is_confirmed:  # the node may ask again (READ-3)
                    ask.leadership = self.leadership
                    ask.read = self.leadership.on_read(ask.read.index_min)
        if kind != "TIMEOUT_NOW":
            require(received["seq"] not in self._seqs, "LEADER-8", "a new seq", "seq")
            self._seqs.add(received["seq"])
            if self.sender(received) is self.observer and received.get("prev_log_index", 0) > len(server.log):
                self.observer.answer(received, success=False, match_index=0, conflict_index=len(server.log) + 1)
            else:
                self._out_of_order.append(received)
                self._read_in_order(self.leadership)
        elif not self.cluster.has_short_timeout:  # otherwise the transfer may have ended already
            self.leadership.check_timeout_now(self.sender(received).server)

    def _on_campaign(self, term: int) -> None:
        self.server.on_campaign(term)
        self.leadership = None

    def _read_in_order(self, leadership: Leadership) -> None:
        def is_due(received: Received) -> bool:
            begin = received.get("prev_log_index", received.get("last_included_index"))
            return bool(begin <= len(self.server.log))

        while (received := next(filter(is_due, self._out_of_order), None)) is not None:
            self._out_of_order.remove(received)
            peer = self.sender(received)
            follower = self.follower(peer)
            leadership.requests += 1
            follower.requests += 1
            if received.kind == "APPEND_ENTRIES_REQ":
                with checking(received):
                    leadership.check_append(received.message)
                follower.sent = max(follower.sent, received["prev_log_index"] + len(received["entries"]))
            if peer is self.observer and received.kind == "APPEND_ENTRIES_REQ":
                peer.acknowledge(received)
            elif peer is self.observer:
                index = received["last_included_index"]
                peer.answer(received, last_included_index=index, offset=received["size"], installed=True)
            else:
                follower.open.append((leadership.requests, received))

    def _read_reply(self, ask: ClientRequest, answer: dict[str, Any]) -> None:
        check_answer(self.server, ask, answer)
        ask.answer = answer
        leadership = ask.leadership
        if answer.get("code") == "uncertain" or answer.get("result") == "uncertain":
            self._unknown_outcome.append(ask)
        if leadership is None or leadership is not self.leadership or leadership.is_asked_to_transfer:
            return
        if ask.read is not None and not self.may_step_down:
            return  # it may give up a read that has waited long
        if answer.get("code") == "not_leader" and self.server.role == "leader" and not self.in_flight:
            self.on_step_down()

    def _value(self, id: int) -> Any:
        reply = self._replies[id]
        require(reply.get("code") is None, "KV-1", "a reply of the actor", "code")
        return reply.get("value")

    def on_step_down(self) -> None:
        """The node no longer leads, although its term is the same."""
        require(
            self.may_step_down,
            "LEADER-4",
            "the node to remain leader, because two election timeouts have not passed",
        )
        self.server.role = "follower"
        self.server.events.append("stepped down")

    @property
    def may_step_down(self) -> bool:
        """Whether the leader may give up at any moment (LEADER-4, MEMBERS-10)."""
        return self.cluster.has_short_timeout or (self.leadership is not None and self.leadership.is_removed)

    def sender(self, received: Received) -> Peer:
        """The peer that got this message."""
        return self.cluster.peers[received.connection.peer]

    def follower(self, peer: Peer) -> Follower:
        """At first it has the node's log, a part of it, or that of an earlier leader."""
        assert self.leadership is not None, "the node leads"
        if peer.server not in self.followers:
            choices = Choices(self.plan.seed, peer.node_id)
            own = self.server.log[: self.leadership.first - 1]
            logs = [
                leader_term.log
                for leader_term in self.history.leader_terms[-3:]
                if leader_term.term < self.leadership.term
            ]
            log = choices.pick("log", own, own, own, own[:-1], own[:-3], own[:1], (), *logs)
            self.followers[peer.server] = Follower(log)
        return self.followers[peer.server]

    # Waiting

    async def wait_until(self, pending: Callable[[], PendingResponse]) -> None:
        """Reads messages until the node owes nothing. Raises `ExpectationFailed` after the time limit."""
        began = time.monotonic()
        self.read_arrivals()
        while (awaited := pending()) is not None:
            await self.wait_for(awaited, began)

    async def wait_for(self, awaited: tuple[str, str], began: float) -> None:
        """Waits a moment for what the node owes since `began`. Raises `ExpectationFailed` if it is too late."""
        rule, expected = awaited
        limit = self.timeout_seconds
        # Silence tests no rule: a stopped timer causes it, too, or a request that is not repeated.
        others = ["LEADER-1", "LEADER-7"] if self.server.role == "leader" else ["ELECT-1"]
        others += ["MEMBERS-2"] * rule.startswith("MEMBERS")  # the node may have another configuration
        rules = tuple(dict.fromkeys([rule, *others]))
        if not self.cluster.node.runs:
            got = f"the node exited with status {self.cluster.node.process.status}"
            raise ExpectationFailed(expected, got, candidates=rules)
        if time.monotonic() > began + limit:
            self.cluster.env.lag.checkpoint()  # the time may have passed since this task last yielded
            raise ExpectationFailed(expected, f"not within {limit:.1f} s", seconds=limit, candidates=rules)
        await self.cluster.wait(POLL_SECONDS)
        self.read_arrivals()

    async def read_for(self, seconds: float, is_done: Callable[[], object] = lambda: False) -> None:
        """Reads messages for at most this time. No failure follows from its end."""
        end = time.monotonic() + seconds
        self.read_arrivals()
        while not is_done() and (left := end - time.monotonic()) > 0:
            await self.cluster.wait(left)
            self.read_arrivals()

    # Requests to the node

    def post(
        self, peer: Peer, request: Message, via: Connection | None = None, covered: Log = ()
    ) -> SentRequest:
        """Sends a Raft request. The model does not judge its answer."""
        seq = next(self._ids)
        request = message(request.kind, peer.node_id, **{**request.fields, "seq": seq})
        self._sent[seq] = SentRequest(peer, request, covered, pre_vote_round=self.server.pre_vote_round)
        (via or peer.raft).send(request)
        return self._sent[seq]

    async def response_to(self, sent: SentRequest) -> Received:
        """The last answer to a request."""

        def pending() -> PendingResponse:
            if sent.answer is None:
                return "TERM-2", f"an answer to {sent.request.kind} seq={sent.request['seq']}"
            rule = "TERM-1" if sent.answer["term"] < sent.request["term"] else "APPEND-7"
            return None if sent.is_answered else (rule, f"a full answer to seq={sent.request['seq']}")

        await self.wait_until(pending)
        assert sent.answer is not None
        return sent.answer

    def send(self, peer: Peer, request: Message, covered: Log = ()) -> SentRequest:
        """Sends a Raft request, which `finish` judges. All requests in flight must be of one peer."""
        sent = self.post(peer, request, covered=covered)
        self.record(f"{peer.node_id} sends{' at once' * bool(self.in_flight)}", sent.request)
        self.server.events += ["burst"] * bool(self.in_flight)
        self.in_flight.append(sent)
        return sent

    async def finish(self) -> None:
        """Judges the answers to all requests in flight."""
        while self.in_flight:
            sent = self.in_flight[0]
            term = max(self.server.term, sent.request["term"])
            is_overtaken = any(later.covered or _deposes(later.request, term) for later in self.in_flight[1:])
            if is_overtaken:  # responses have the order of their requests (PERSIST-2)
                await self.response_to(self.post_fence(sent.peer.raft))
            answer = sent.answer if is_overtaken and sent.answer else await self.response_to(sent)
            fields = dict(answer.message.fields)
            if is_overtaken and answer.get("success"):  # a later request may have removed some (APPEND-7)
                end = sent.request["prev_log_index"] + len(sent.request["entries"])
                fields["match_index"] = max(end, answer["match_index"])
            if is_overtaken:  # it may have left in a later term
                fields["term"] = min(term, answer["term"])
            with checking(answer):
                self._check_response(sent, message(answer.kind, answer.message.name, **fields))
            self._uninspected.append((self.server.last_rules.log, self.server.last_rules.commit))
            del self.in_flight[0]

    def post_fence(self, via: Connection) -> SentRequest:
        """Sends a request of term 0. Its denial shows the term, and promises all earlier writes."""
        request = self.observer.request_vote(0, (0, 0), self.server.origin)
        return self.post(self.cluster.peers[via.peer], request, via)

    def _check_response(self, sent: SentRequest, answer: Message) -> None:
        server = self.server
        request = sent.request
        sender = sent.peer.server
        now = time.monotonic()
        if request.kind == "PRE_VOTE_REQUEST":
            server.on_pre_vote_request(request, answer, hears_leader=self._hears_leader(sent.at, now))
        elif request.kind == "VOTE_REQUEST":
            server.on_vote_request(sender, request, answer)
            self.timer = (sent.at, now) if answer["vote_granted"] else self.timer
        else:
            if request.kind == "APPEND_ENTRIES_REQ":
                server.on_append(sender, request, answer)
            else:
                server.on_chunk(sender, request, answer, sent.covered)
                self.compacted = max(self.compacted, len(sent.covered))
            if (request["term"], sender) == (server.term, server.leader):
                self.heard = self.timer = (sent.at, now)
                if server.pre_vote_round == sent.pre_vote_round:
                    server.pre_vote_round = None
        self.see_term(server.term)

    def see_term(self, term: int) -> None:
        """The node has been told this term."""
        self.server.see_term(term)
        if self.leadership is not None and self.leadership.term < term:
            self.leadership = None
            self._out_of_order.clear()

    def _hears_leader(self, sent_at: float, answered: float) -> bool | None:
        """PREVOTE-2. The node measured some time between the shortest and the longest that is possible."""
        server = self.server
        election = self.cluster.election_seconds
        if server.leader == server.me:
            return None if self.may_step_down else True
        if server.leader is None or sent_at - self.heard[1] > 1.2 * election:
            return False
        return True if answered - self.heard[0] < 0.8 * election else None

    async def fence(self, *connections: Connection) -> None:
        """Returns when the node has handled all that was sent on these connections, by default on those that it
        has dialled. The fence is a request of term 0, and its denial shows the term (TERM-2)."""
        server = self.server
        cluster = self.cluster
        fences = [
            *map(
                self.post_fence,
                dict.fromkeys(connections or map(cluster.connection_to, cluster.peers.values())),
            )
        ]
        term = server.term
        for sent in fences:
            answer = await self.response_to(sent)
            with checking(answer):
                require(not answer["vote_granted"], "VOTE-1", "a denial in term 0", "vote_granted")
                require(answer["term"] >= term, server.last_rules.term, f"term {term}", "term")
                if answer["term"] > server.term:
                    self._on_campaign(answer["term"])

    def ask(self, actor: str, request: dict[str, Any]) -> int:
        """Sends an ask, and returns its id."""
        id = next(self._ids)
        self.observer.raft.send(message("ASK_REQ", actor, id=id, message=request))
        return id

    async def introspect(self, *requests: dict[str, Any]) -> list[Received]:
        """The replies of `$raft`."""
        ids = [self.ask("$raft", request) for request in requests]
        await self.wait_until(
            lambda: None if self._replies.keys() >= {*ids} else ("KV-3", "a reply from $raft")
        )
        for id in ids:
            with checking(self._replies[id]):
                self._value(id)
        return [self._replies.pop(id) for id in ids]

    # The state of the node

    def may_append(self) -> bool:
        """Whether the leader may append an entry without a further event."""
        log = self.server.log
        members = configuration(log)
        is_due = (members.outgoing or members.newcomers) and configuration_index(log) <= self.server.commit_max
        asks = [*self.asks.values(), *self._unknown_outcome]
        waiting = [ask for ask in asks if ask.read is None and ask.leadership is self.leadership]
        return bool(is_due or self._out_of_order) or not all(ask.is_appended(log) for ask in waiting)

    async def settle_log(self) -> None:
        """Makes sure that the model knows the whole log, so that another leader can follow.

        A leader that may still append is deposed. Raises `Abandoned` if it has entries that no peer has seen.
        """
        leadership = self.leadership
        server = self.server
        observer = self.observer
        if leadership is None or any(_deposes(sent.request, leadership.term) for sent in self.in_flight):
            return
        await self.finish()
        if self.may_append():
            sent = self.send(observer, observer.request_vote(server.term + 1, (1, 1), server.origin))
            await self.response_to(sent)
            await self.response_to(self.post_fence(self.cluster.connection_to(observer)))
            await self.finish()
            last = len(server.log), server.log[-1].term
            probe = self.post(observer, observer.request_vote(server.term, last, server.origin, pre=True))
            if not (await self.response_to(probe))["vote_granted"]:
                raise TrialAbandoned
        self.history.record_leadership(leadership.term, server.log, server.commit_max)

    async def inspect(self) -> None:
        """Compares what `$raft` shows with the model (KV-3)."""
        if "introspect" not in self.caps or self.in_flight:
            return
        try:
            await self._compare()
        except ExpectationFailed as failure:
            for last_rules in zip(*self._uninspected, strict=True):
                if len({*last_rules}) > 1 and {*last_rules} & {
                    *failure.rules
                }:  # any of these requests may be at fault
                    failure.rules = ()
                    failure.candidates = tuple(dict.fromkeys(last_rules))
            raise
        self._uninspected.clear()

    async def _compare(self) -> None:
        server = self.server
        began = time.monotonic()
        while True:
            term = server.term
            commit = server.commit
            (status,) = await self.introspect({"op": "status"})
            with checking(status):
                awaited = self._check_status(status["value"], commit) if term == server.term else None
            if awaited is None:
                break
            await self.wait_for(awaited, began)
        if self._inspected != (server.log, server.commit) and self.leadership is None and not server.has_won:
            self._inspected = server.log, server.commit
            log, digest = await self.introspect(
                {"op": "log", "from": 1, "to": len(server.log)}, {"op": "digest"}
            )
            with checking(log):
                self._check_log(log["value"])
            with checking(digest):
                self._check_digest(digest["value"])

    def _check_status(self, status: dict[str, Any], commit_min: int) -> PendingResponse:
        server = self.server
        last_rules = self.server.last_rules
        commit = status["commit_index"]
        if status["term"] > server.term:
            self._on_campaign(status["term"])
        require_equal(status["term"], server.term, last_rules.term, "its term")
        vote = status["voted_for"] and Server(*status["voted_for"])
        require_equal(_name(vote), _name(server.voted_for), last_rules.term, f"its vote in term {server.term}")
        if self.leadership is not None:
            if status["role"] == "follower" and server.role == "leader":
                self.on_step_down()
            if status["last_log_index"] > len(server.log):
                return None  # the entries are on their way
            self.leadership.check_commit(commit)
        elif server.has_won and server.leader is None:
            return None  # it may lead at any moment
        elif status["role"] == "leader":
            server.on_elected()
        else:
            last = status["last_log_index"], status["last_log_term"]
            require_equal(
                last, (len(server.log), server.log[-1].term), last_rules.log, "its last (index, term)"
            )
            require(
                commit <= server.commit_max, last_rules.commit, f"a commit index of {server.commit_max} at most"
            )
            server.commit = max(server.commit, commit)
        require(status["last_applied"] <= server.commit_max, "COMMIT-3", "only committed entries to be applied")
        require(status["snapshot_index"] <= server.commit_max, "SNAP-9", "only applied entries to be compacted")
        if commit < commit_min:
            return last_rules.commit, f"the commit index {commit_min}, not {commit}"
        return (
            None if status["last_applied"] >= commit_min else ("COMMIT-3", f"entry {commit_min} to be applied")
        )

    def _check_log(self, rows: list[list[Any]]) -> None:
        server = self.server
        rule = self.server.last_rules.log
        require(len(rows) >= len(server.log) - server.commit_max, rule, "all entries after the commit index")
        for row, index in zip(reversed(rows), range(len(server.log), 0, -1), strict=False):
            term, kind, data = server.log[index - 1]
            wanted = [index, term, sha256(kind.encode() + b"\0" + data).hexdigest()]
            require_equal(list(row), wanted, rule, "index, term and hash of an entry")

    def _check_digest(self, digest: dict[str, Any]) -> None:
        server = self.server
        applied = digest["last_applied"]
        require(applied <= server.commit_max, "COMMIT-3", "only committed entries to be applied")
        state = StateMachine(server.log[:applied])
        rule = server.last_rules.commit if server.last_rules.commit.startswith("SNAP") else "COMMIT-3"
        expected = f"the digest of {said(state.values)} after entry {applied}"
        require(digest["sha256"] == sha256(state.dictionary()).hexdigest(), rule, expected)


def _deposes(request: Message, term: int) -> bool:
    return request.kind != "PRE_VOTE_REQUEST" and request["term"] > term


def _name(server: Server | None) -> str | None:
    return None if server is None else f"{server.node_id}/{server.store_id[:4].hex()}"


@contextlib.contextmanager
def checking(received: Received) -> Generator[None]:
    """Turns a `Violation` into a failure that shows this message."""
    try:
        yield
    except Violation as broken:
        got = broken.got or summary(received.message)
        failure = received.failure(broken.expected, got, broken.field)
        failure.is_safety_violation = True  # the model allows for any delay of the suite
        with blaming(broken.rule):
            raise failure from None

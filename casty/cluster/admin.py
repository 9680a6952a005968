"""The administration of a cluster, from any node: its members, their changes, and the transfer of leadership.

Each member has an actor `$cluster`, which carries out the requests that other nodes send. All requests may be
repeated, because a change that is already true changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from casty.actor import Context
from casty.base.text import shown
from casty.base.version import __version__
from casty.cluster.backups import Backups
from casty.errors import (
    ActorNotFoundError,
    ActorUnavailableError,
    AskTimeoutError,
    ChangeRefusedError,
    CommitUncertainError,
    HandshakeError,
    NotExecutedError,
    SystemStoppedError,
)
from casty.log.calls.leader_route import PAUSE_SECONDS, LeaderRoute
from casty.log.host import RaftHost
from casty.network.admission import log_call
from casty.network.mesh import Mesh
from casty.network.node import Node
from casty.raft.events import ChangeRequested, Outcome, Result, TransferRequested
from casty.raft.node import Raft
from casty.raft.types import Millis, NodeId, ServerId
from casty.remote.messaging import RemoteMessaging
from casty.remote.service import Service
from casty.replicated.jobs.queue_view import job_statistics
from casty.replicated.server.admin_service import waiting_work
from casty.replicated.server.engine import Engine
from casty.replicated.store.pauses import Pauses

type MemberRole = Literal["voter", "incoming", "outgoing", "learner", "newcomer"]


class Member(NamedTuple):
    """One server of the cluster. The leader knows more about the others than they know about each other."""

    node_id: str
    role: MemberRole
    """A `voter` decides about leaders and commits. While a change is joint (paper §6), an `incoming` one
    counts only among the new voters, and an `outgoing` one only among the old. A `learner` has a copy of the
    log. So has a `newcomer`, which is about to become a voter."""
    store_id: bytes
    """Identifies its data directory. A node with another one is not this member (spec FORM-1)."""
    address: str | None
    """Where it can be reached, as host:port; None if this node does not know."""
    is_connected: bool
    match: int | None = None
    """The last log index that is durable there. None if this node does not know."""
    lag: int | None = None
    """The committed entries that it still lacks. None if this node does not know."""
    silent: float | None = None
    """The seconds since its last answer to the leader. None if this node does not lead, and for itself."""


def members_of(raft: Raft, node: Node, mesh: Mesh) -> tuple[Member, ...]:
    """The members that the configuration in force names, sorted by role and node id."""
    configuration = raft.configuration
    if configuration is None:
        return ()
    addresses = dict(mesh.address_book.known()) | {raft.me.node_id: node.advertise}
    here = {connection.server for connection in mesh.routes.all() if connection.is_open} | {raft.me}
    progress = {follower.server: follower for follower in raft.followers()}

    def member(server: ServerId, role: MemberRole) -> Member:
        address, follower = addresses.get(server.node_id), progress.get(server)
        where = str(address) if address is not None else None
        match = follower.match if follower is not None else None
        if server == raft.me:
            match = raft.status().durable_index
        lag = max(0, raft.leader_commit - match) if match is not None else None
        silent = follower.silent / 1000 if follower is not None else None
        return Member(server.node_id, role, server.store_id, where, server in here, match, lag, silent)

    new, old = configuration.voters, configuration.outgoing or configuration.voters
    return (
        *(member(server, "voter") for server in new if server in old),
        *(member(server, "incoming") for server in new if server not in old),
        *(member(server, "outgoing") for server in old if server not in new),
        *(member(server, "learner") for server in configuration.learners),
        *(member(server, "newcomer") for server in configuration.newcomers),
    )


ACTOR: Final = "$cluster"

ASK_SHARE: Final = 0.95
"""An ask takes this share of the time that is left, so that its own error can say why it has no answer."""


@dataclass(slots=True)
class _Call:
    """One request, and what its attempts have shown."""

    request: dict[str, Any]
    deadline: float
    last_attempt: float
    """No attempt begins later. It would end as uncertain, because its answer would come too late."""
    attempts: int = 0
    is_certain: bool = True
    """No attempt can have had an effect."""
    reason: str = "no leader is known"


class LeaderCalls:
    """Finds the leader and repeats a request until the leader has carried it out."""

    def __init__(self, node: Node, remote: RemoteMessaging, host: RaftHost, leader: LeaderRoute) -> None:
        self._node = node
        self._remote = remote
        self._host = host
        self._leader = leader

    async def transfer(self, to: NodeId | None, seconds: float) -> None:
        """Lets another voter lead, and waits until this node follows it."""
        await self._host.applier.calls.check_reentrancy("transfer_leadership()")
        deadline = self._node.loop.time() + seconds
        await self.call({"op": "transfer", "to": to}, seconds)
        if self._host.raft is not None:
            try:
                await self._host.readiness.wait(max(0.0, deadline - self._node.loop.time()))
            except (TimeoutError, HandshakeError, SystemStoppedError) as error:
                raise CommitUncertainError(f"the old leader has handed over, but {error}") from error

    async def call(self, request: dict[str, Any], seconds: float) -> None:
        """Raises ChangeRefusedError if nothing has changed, and CommitUncertainError if that is not known."""
        await self._node.require_running("this call")
        log_call(ACTOR, request, "this process")
        deadline = self._node.loop.time() + seconds
        call = _Call(request, deadline, deadline - min(PAUSE_SECONDS, seconds / 2))
        try:
            await self._leader.retry(lambda: self._attempt(call), seconds)
        except NotExecutedError:
            if call.is_certain:
                raise ChangeRefusedError(f"not done within {seconds:g} s: {call.reason}") from None
            text = f"not known to be done within {seconds:g} s: {call.reason}; you may repeat the call"
            raise CommitUncertainError(text) from None
        except SystemStoppedError as error:
            if call.is_certain:
                raise
            raise CommitUncertainError(f"not known to be done: {error}") from None

    async def _attempt(self, call: _Call) -> None:
        """Asks one node, and then the leader that it names. Raises NotExecutedError if neither has done it."""
        target = self._candidate(call.attempts)
        call.attempts += 1
        for _ in range(2):
            if target is None or self._node.loop.time() >= call.last_attempt:
                break
            was_certain, reason = call.is_certain, call.reason
            # These stay if the deadline ends the wait.
            call.is_certain, call.reason = False, f"node {target} has not finished it"
            answer = await self._ask(target, call)
            result, leader = answer["result"], answer["leader"]
            if result == Result.DONE:
                return
            if result == Result.REFUSED:
                raise ChangeRefusedError(answer["reason"])
            call.is_certain = was_certain and result == Result.BUSY
            call.reason = answer["reason"] if result == Result.UNCERTAIN or leader == target else reason
            target = leader if leader != target else None
        raise NotExecutedError(call.reason)

    def _candidate(self, attempt: int) -> NodeId | None:
        """The node to ask: the leader if it is known, then each connected member, then all again."""
        connections, leader = self._host.mesh.routes.all(), self._host.cluster.leader_id
        nodes = sorted({each.node_id for each in connections if each.hello and each.hello.member} - {leader})
        candidates = [leader, *nodes] if leader is not None else nodes
        return candidates[attempt % len(candidates)] if candidates else None

    async def _ask(self, target: str, call: _Call) -> dict[str, Any]:
        rest = max(0.0, call.deadline - self._node.loop.time())
        request = {**call.request, "seconds": rest}
        if target == self._node.identity.node_id:
            return await self.perform(request)
        try:
            ref = self._remote.ref(NodeId(target), ACTOR)
            answer: dict[str, Any] = await ref.ask(request, timeout=rest * ASK_SHARE)
        except ActorNotFoundError as error:
            return _answer(Result.BUSY, str(error))
        except (ActorUnavailableError, AskTimeoutError) as error:
            return _answer(Result.UNCERTAIN, str(error))
        return answer

    async def perform(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carries out a request if this node leads. Raises ValueError for an invalid one."""
        make = _event_of(request, self._host.policy.best())
        raft = self._host.raft
        if raft is None:
            return _answer(Result.BUSY, f"node {self._node.known_as} takes no part in Raft")
        try:
            outcome = await self._host.request(make)
        except SystemStoppedError as error:
            outcome = Outcome(None, Result.UNCERTAIN, str(error))
        leader = raft.leader.node_id if raft.leader is not None else None
        has_no_leader = outcome.result is Result.BUSY and leader is None
        return _answer(outcome.result, "no node leads" if has_no_leader else outcome.reason, leader)


def _answer(result: Result, reason: str, leader: str | None = None) -> dict[str, Any]:
    return {"result": str(result), "reason": reason, "leader": leader}


def _event_of(
    request: dict[str, Any], best: NodeId | None
) -> Callable[[object], ChangeRequested | TransferRequested]:
    match request:
        case {"op": "change", "add": [*add], "learn": [*learn], "remove": [*remove], "seconds": float(seconds)}:
            lists = [frozenset(NodeId(str(node_id)) for node_id in each) for each in (add, learn, remove)]
            if len(lists[0] | lists[1] | lists[2]) < len(add) + len(learn) + len(remove):
                raise ValueError("name each node once, in one of the three lists")
            timeout = Millis(int(seconds * 900))  # less than the caller has, so that it gets an answer
            return lambda key: ChangeRequested(key, lists[0], lists[1], lists[2], timeout)
        case {"op": "transfer", "to": None | str() as to}:
            return lambda key: TransferRequested(key, NodeId(to) if to is not None else best)
        case _:
            ops = "change (add, learn, remove, seconds), transfer (to), or status"
            msg = f"{ACTOR} takes an op: {ops}; not {shown(request)}"
            raise ValueError(msg)


ANSWER_SECONDS = 2.0
"""How long a node has to say its status. A node that takes longer counts as one that does not answer."""


class Operations(Service):
    """Answers `status` and `snapshot`, and carries out `change` and `transfer` if this node leads."""

    def __init__(self, host: RaftHost, replicas: Engine, remote: RemoteMessaging, calls: LeaderCalls) -> None:
        super().__init__()
        self._host = host
        self._remote = remote
        self._replicas = replicas
        self._calls = calls
        self._backups = Backups(host)

    async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
        if msg.get("op") == "status" and "of" not in msg:
            ctx.reply(status(self._host, self._replicas))
        else:
            self.reply_later(ctx, self._answer(msg))

    async def _answer(self, request: dict[str, Any]) -> dict[str, Any]:
        try:
            match request:
                case {"op": "status", "of": str(node_id)}:  # for a command that cannot reach that node
                    ref = self._remote.ref(NodeId(node_id), ACTOR)
                    answer: dict[str, Any] = await ref.ask({"op": "status"}, timeout=ANSWER_SECONDS)
                    return answer
                case {"op": "snapshot"}:
                    return await self._backups.part(request.get("backup"), int(request.get("offset", 0)))
                case _:
                    return await self._calls.perform(request)
        except Exception as error:
            return _answer(Result.REFUSED, str(error) or repr(error))


def status(host: RaftHost, replicas: Engine) -> dict[str, Any]:
    """The state of one node, for `casty status`."""
    raft, node, mesh = host.raft, host.node, host.mesh
    identity = node.identity
    answer: dict[str, Any] = {
        "node": identity.node_id,
        "address": str(node.advertise),
        "cluster": identity.cluster,
        "cluster_id": host.cluster.cluster_id,
        "disk": node.options.directory is not None,
        "version": __version__,
        **host.disks.status(),
        "memory": replicas.pipeline.limit.status() | {"refusing": str(replicas.pipeline.limit.refusing or "")},
        "refusing": (host.disks.refusing or "") if host.proposals.leads else "",
        "failure": str(node.failure.error) if node.failure.error is not None else None,
        "impaired": host.health.blocked_reason or "",
        "skew": host.health.skew,
        "log_ahead": replicas.clock.ahead_seconds,
        "stale": mesh.refusals.stale,
        "expires": mesh.certificates and mesh.certificates.expires,
        "warns": mesh.certificates and mesh.certificates.warns,
        "expiring": mesh.certificates and mesh.certificates.warning,
        "leader": host.cluster.leader_id,
        "role": "none",
        "store": identity.store_id,
        "servers": sorted(server.node_id for server in mesh.address_book.discovered(node.loop.time())),
        "twins": [list(duplicate) for duplicate in mesh.routes.running_duplicates(node.loop.time())],
        "members": [],
        "outlook": None,
    }
    if raft is not None:
        answer["members"] = [
            [each.node_id, each.role, each.store_id, each.address, each.is_connected]
            for each in members_of(raft, node, mesh)
        ]
        now, applier, writer = raft.status(), host.applier, host.log_storage.writer
        if raft.leader is None:
            answer["outlook"] = ": ".join(host.readiness.diagnose(raft))
        answer |= {
            "state": str(now.membership_state),
            "role": str(now.role),
            "term": now.term,
            "last": now.last_log_index,
            "commit": now.commit_index,
            "applied": applier.last_applied if applier.is_active else applier.in_store.value,
            "snapshot": now.snapshot_index,
            "snapshot_failure": applier.snapshotter.failure,
            "callback": applier.callbacks.apply is not None,
            "classes": {name: kind.name for name, kind in sorted(host.compatibility.here.classes.items())},
            "outbox": waiting_work(replicas),
            "paused": dict(Pauses.of(replicas.store.data)),
            "jobs": job_statistics(replicas.store.data, replicas.clock.now()),
            "check": replicas.check.status(),
            "erasure": replicas.file_erasure.status(),
            "stuck": host.health.stuck_seconds,
            "writing": writer.busy_seconds if writer is not None else 0.0,
            "damage": host.log_storage.damage or "",
            "replaces": node.options.raft.replace_lost_disks,
        }
    return answer

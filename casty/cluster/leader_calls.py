"""Calls that only the leader can carry out, from any node: changes of the members, and of the leader itself.

Each member has an actor `$cluster`, which carries out the requests that other nodes send. All requests may be
repeated, because a change that is already true changes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from casty.cluster.connections import Connections
from casty.cluster.node import Node
from casty.cluster.raft_host import RaftHost
from casty.cluster.remote import RemoteMessaging
from casty.errors import (
    ActorUnavailableError,
    AskTimeoutError,
    ChangeRefusedError,
    CommitUncertainError,
    HandshakeError,
    SystemStoppedError,
)
from casty.raft.events import ChangeRequested, Outcome, Result, TransferRequested
from casty.raft.types import Millis, NodeId
from casty.wire.error_text import shown

ACTOR: Final = "$cluster"

PAUSE_SECONDS = 0.1
"""Between two attempts, while there is no leader, or while the leader is busy."""

ATTEMPT_SECONDS = 1.0
"""How long a node that does not lead has to say so."""


class LeaderCalls:
    """Finds the leader and repeats a request until the leader has carried it out."""

    def __init__(self, node: Node, connections: Connections, remote: RemoteMessaging, host: RaftHost) -> None:
        self._node = node
        self._connections = connections
        self._remote = remote
        self._host = host

    async def transfer(self, to: NodeId | None, seconds: float) -> None:
        """Lets another voter lead, and waits until this node follows it."""
        await self._host.state_machine.calls.refuse_callbacks("transfer_leadership()")
        deadline = self._node.loop.time() + seconds
        await self.call({"op": "transfer", "to": to}, seconds)
        if self._host.raft is not None:
            try:
                await self._host.readiness.wait(max(0.0, deadline - self._node.loop.time()))
            except (TimeoutError, HandshakeError) as error:
                raise CommitUncertainError(f"the old leader has handed over, but {error}") from error

    async def call(self, request: dict[str, Any], seconds: float) -> None:
        """Raises ChangeRefusedError if nothing has changed, and CommitUncertainError if that is not known."""
        await self._node.require_running("this call")
        deadline = self._node.loop.time() + seconds
        reason, is_certain, turn = "no leader is known", True, 0
        hint: str | None = None  # the leader, according to the node that was asked last
        while (rest := deadline - self._node.loop.time()) > 0:
            target, was_hint = hint or self._candidate(turn), hint is not None
            turn, hint = turn + 1, None
            if target is not None:
                answer = await self._ask(target, {**request, "seconds": rest}, rest)
                result = answer["result"]
                if result == Result.DONE:
                    return
                if result == Result.REFUSED:
                    raise ChangeRefusedError(answer["reason"])
                if result == Result.UNCERTAIN or answer["leader"] == target:
                    reason = answer["reason"]
                is_certain = is_certain and result == Result.BUSY
                hint = answer["leader"] if answer["leader"] != target else None
                if hint is not None and not was_hint:
                    continue
            await asyncio.sleep(min(PAUSE_SECONDS, rest))
        if is_certain:
            raise ChangeRefusedError(f"not done within {seconds:g} s: {reason}")
        raise CommitUncertainError(
            f"not known to be done within {seconds:g} s: {reason}; you may repeat the call"
        )

    def _candidate(self, turn: int) -> NodeId | None:
        """The node to ask: the leader if it is known, then the connected nodes in turn, then all again."""
        links, leader = self._connections.links, self._host.leader_id
        nodes = sorted({node_id for node_id, _ in [*links.dialled, *links.accepted]} - {leader})
        candidates = [leader, *nodes] if leader is not None else nodes
        return candidates[turn % len(candidates)] if candidates else None

    async def _ask(self, target: str, request: dict[str, Any], rest: float) -> dict[str, Any]:
        try:
            if target == self._node.identity.node_id:
                async with asyncio.timeout(rest):
                    return await self.perform(request)
            answer: dict[str, Any] = await self._remote.ref(NodeId(target), ACTOR).ask(request, timeout=rest)
        except (ActorUnavailableError, AskTimeoutError) as error:
            return _answer(Result.UNCERTAIN, str(error))
        except TimeoutError:
            return _answer(Result.UNCERTAIN, "this node leads, and has not finished it")
        return answer

    async def perform(self, request: dict[str, Any]) -> dict[str, Any]:
        """Carries out a request if this node leads. Raises ValueError for an invalid one."""
        make = _event_of(request)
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


def _event_of(request: dict[str, Any]) -> Callable[[object], ChangeRequested | TransferRequested]:
    match request:
        case {"op": "change", "add": [*add], "learn": [*learn], "remove": [*remove], "seconds": float(seconds)}:
            lists = [frozenset(NodeId(str(node_id)) for node_id in each) for each in (add, learn, remove)]
            patience = Millis(int(seconds * 900))  # less than the caller has, so that it gets an answer
            return lambda key: ChangeRequested(key, lists[0], lists[1], lists[2], patience)
        case {"op": "transfer", "to": None | str() as to}:
            return lambda key: TransferRequested(key, NodeId(to) if to is not None else None)
        case _:
            ops = "change (add, learn, remove, seconds), transfer (to), or status"
            msg = f"{ACTOR} takes an op: {ops}; not {shown(request)}"
            raise ValueError(msg)

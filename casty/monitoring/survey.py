"""`survey` asks all nodes of a cluster for their state."""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Any

from casty.cluster.admin import ACTOR, ANSWER_SECONDS
from casty.cluster.parts import Parts
from casty.errors import CastyError, NodeUnreachableError
from casty.log.calls.leader_route import PAUSE_SECONDS
from casty.monitoring.report import Report, Status
from casty.raft.types import NodeId

CATCH_UP_SECONDS = 1.0
"""How long a member has to apply what was committed when it was first asked. Later it counts as behind.
An election and a slow write get this time, too."""


async def survey(parts: Parts) -> Report:
    """The state of the cluster now. Entries that were committed just before may still be on their way."""
    loop, asker = asyncio.get_running_loop(), _Survey(parts)
    nodes = await asker.statuses()
    committed = max((status.get("commit", 0) for status in nodes.values() if status), default=0)
    end = loop.time() + CATCH_UP_SECONDS
    while True:
        report = Report(nodes, committed, asker.relays, parts.mesh.routes.running_duplicates(loop.time()))
        if len(report.clusters) > 1 or not report.may_settle or loop.time() >= end:
            return report
        await asyncio.sleep(PAUSE_SECONDS)
        nodes = await asker.statuses()


async def ask_again(parts: Parts, node_id: str, request: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Asks a node's `$cluster`, and again for ANSWER_SECONDS if there is no connection. Raises like `ask`.

    A connection to a healthy node may end: if a seed names the node by another address than its own, a new
    node dials both, and the second connection replaces the first (spec PEER-7).
    """
    loop, end = asyncio.get_running_loop(), math.inf
    while True:
        try:
            answer: dict[str, Any] = await parts.remote.ref(NodeId(node_id), ACTOR).ask(
                request, timeout=seconds
            )
        except NodeUnreachableError:
            end = min(end, loop.time() + ANSWER_SECONDS)
            if loop.time() >= end:
                raise
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            return answer


class _Survey:
    """Asks all nodes of a cluster for their status, also those that only other nodes can reach."""

    def __init__(self, parts: Parts) -> None:
        self.relays: dict[str, str] = {}
        """See `Report.relays`."""
        self._parts = parts
        self._silent: set[str] = set()
        """The nodes that have not answered. Each further question would take seconds."""

    async def statuses(self) -> dict[str, Status | None]:
        """The answer of each node, by node id; None for a member that does not answer."""
        answers: dict[str, Status | None] = dict.fromkeys(self._silent)
        members, known = set[str](), set[str](self._parts.peers())
        if self._parts.node.options.member:
            known.add(self._parts.node.identity.node_id)
        while new := sorted(known - answers.keys()):
            answers |= dict.fromkeys(new)
            await asyncio.gather(*(self._ask(each, self.relays.get(each, each), answers) for each in new))
            direct = {via: status for via, status in answers.items() if status and via not in self.relays}
            ways = [(each, via) for via in direct for each in new if each in direct[via]["servers"]]
            await asyncio.gather(*(self._ask(each, via, answers) for each, via in ways if not answers[each]))
            given = [status for status in answers.values() if status is not None]
            members = {row[0] for status in given for row in status["members"]}
            known = members.union(self._parts.peers(), *(status["servers"] for status in given))
        self._silent = {node_id for node_id, status in answers.items() if status is None}
        return {each: answers[each] for each in sorted(answers) if answers[each] or each in members}

    async def _ask(self, node_id: str, via: str, answers: dict[str, Status | None]) -> None:
        request = {"op": "status"} if via == node_id else {"op": "status", "of": node_id}
        with contextlib.suppress(CastyError, TimeoutError):
            async with asyncio.timeout(ANSWER_SECONDS):
                answer = await ask_again(self._parts, via, request, ANSWER_SECONDS)
            if answer.get("node") == node_id:
                answers[node_id] = answer
                if via != node_id:
                    self.relays[node_id] = via

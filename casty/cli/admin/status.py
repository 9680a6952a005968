"""`casty status`: asks all nodes of a cluster for their state, and prints what follows from it."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import math
import time
from typing import Any

from casty.cli.admin.report import Report, Status, conclusions, several_clusters, table
from casty.cluster.services.admin import ACTOR, ANSWER_SECONDS
from casty.cluster.services.session import PAUSE_SECONDS
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import CastyError, ChangeRefusedError, NodeUnreachableError
from casty_console import is_coloured, is_live

CATCH_UP_SECONDS = 1.0
"""How long a member has to apply what was committed when it was first asked. Later it counts as behind.
An election and a slow write get this time, too."""
WATCH_SECONDS = 2.0
"""Between two reports of `--watch`."""


async def look(system: DistributedActorSystem) -> Report:
    """The state of the cluster now. Entries that were committed just before may still be on their way."""
    loop, survey = asyncio.get_running_loop(), _Survey(system)
    nodes = await survey.statuses()
    committed = max((status.get("commit", 0) for status in nodes.values() if status), default=0)
    end = loop.time() + CATCH_UP_SECONDS
    while True:
        report = Report(
            nodes, committed, survey.relays, parts_of(system).mesh.routes.running_twins(loop.time())
        )
        if len(report.clusters) > 1 or not report.may_settle or loop.time() >= end:
            return report
        await asyncio.sleep(PAUSE_SECONDS)
        nodes = await survey.statuses()


async def look_at_one_cluster(system: DistributedActorSystem) -> Report:
    """Like `look`. Raises ChangeRefusedError for several clusters: a command could reach any of them."""
    report = await look(system)
    if (text := several_clusters(report)) is not None:
        raise ChangeRefusedError(f"nothing was done. {text}")
    return report


async def ask_again(
    system: DistributedActorSystem, node_id: str, request: dict[str, Any], seconds: float
) -> dict[str, Any]:
    """Asks a node's `$cluster`, and again for ANSWER_SECONDS if there is no connection. Raises like `ask`.

    A connection to a healthy node may end: if a seed names the node by another address than its own, a new
    node dials both, and the second connection replaces the first (spec PEER-7).
    """
    loop, end = asyncio.get_running_loop(), math.inf
    while True:
        try:
            answer: dict[str, Any] = await system.ref(node_id, ACTOR).ask(request, timeout=seconds)
        except NodeUnreachableError:
            end = min(end, loop.time() + ANSWER_SECONDS)
            if loop.time() >= end:
                raise
            await asyncio.sleep(PAUSE_SECONDS)
        else:
            return answer


class _Survey:
    """Asks all nodes of a cluster for their status, also those that only other nodes can reach."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.relays: dict[str, str] = {}
        """See `Report.relays`."""
        self._system = system
        self._silent: set[str] = set()
        """The nodes that have not answered. Each further question would take seconds."""

    async def statuses(self) -> dict[str, Status | None]:
        """The answer of each node, by node id; None for a member that does not answer."""
        answers: dict[str, Status | None] = dict.fromkeys(self._silent)
        members, known = set[str](), set[str](self._system.peers)
        while new := sorted(known - answers.keys()):
            answers |= dict.fromkeys(new)
            await asyncio.gather(*(self._ask(each, self.relays.get(each, each), answers) for each in new))
            direct = {via: status for via, status in answers.items() if status and via not in self.relays}
            ways = [(each, via) for via in direct for each in new if each in direct[via]["servers"]]
            await asyncio.gather(*(self._ask(each, via, answers) for each, via in ways if not answers[each]))
            given = [status for status in answers.values() if status is not None]
            members = {row[0] for status in given for row in status["members"]}
            known = members.union(self._system.peers, *(status["servers"] for status in given))
        self._silent = {node_id for node_id, status in answers.items() if status is None}
        return {each: answers[each] for each in sorted(answers) if answers[each] or each in members}

    async def _ask(self, node_id: str, via: str, answers: dict[str, Status | None]) -> None:
        request = {"op": "status"} if via == node_id else {"op": "status", "of": node_id}
        with contextlib.suppress(CastyError, TimeoutError):
            async with asyncio.timeout(ANSWER_SECONDS):
                answer = await ask_again(self._system, via, request, ANSWER_SECONDS)
            if answer.get("node") == node_id:
                answers[node_id] = answer
                if via != node_id:
                    self.relays[node_id] = via


def shown(report: Report, options: str) -> str:
    """The report as text. `options` complete the commands that it proposes."""
    if (text := several_clusters(report)) is not None:
        return text
    return "\n".join([*table(report, is_coloured=is_coloured()), "", *conclusions(report, options)])


def rendered(report: Report, arguments: argparse.Namespace) -> str:
    """The report as `casty status` prints it."""
    if arguments.json:
        return json.dumps(report.summary(), default=bytes.hex)
    return shown(report, arguments.options)


async def show_status(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Prints the state of the cluster, once or until it is interrupted. Returns the exit status."""
    while True:
        report = await look(system)
        text = rendered(report, arguments)
        print(_page(text) if arguments.watch and not arguments.json else text, flush=True)
        if not arguments.watch:
            return report.exit_status
        await asyncio.sleep(WATCH_SECONDS)


def _page(text: str) -> str:
    """The text with the time. On a terminal it replaces the one before it, without a blank moment."""
    text = f"{time.strftime('%H:%M:%S')}, every {WATCH_SECONDS:g} s; Ctrl-C ends it\n\n{text}\n"
    return "\x1b[H" + text.replace("\n", "\x1b[K\n") + "\x1b[J" if is_live() else text

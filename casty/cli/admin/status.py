"""`casty status`: asks all nodes of a cluster for their state, and prints what follows from it."""

from __future__ import annotations

import argparse
import asyncio
import json
import time

from casty.cli.admin.report import Report, Status, conclusions, several_clusters, table
from casty.cluster.services.admin import ACTOR
from casty.cluster.services.leader import PAUSE_SECONDS
from casty.cluster.system import DistributedActorSystem
from casty.errors import CastyError, ChangeRefusedError
from casty_console import is_coloured, is_live

ANSWER_SECONDS = 2.0
"""How long a node has to answer. A node that takes longer counts as one that does not answer."""
CATCH_UP_SECONDS = 1.0
"""How long a member has to apply what was committed when it was first asked. Later it counts as behind."""
WATCH_SECONDS = 2.0
"""Between two reports of `--watch`."""


async def look(system: DistributedActorSystem) -> Report:
    """The state of the cluster now. Entries that were committed just before may still be on their way."""
    nodes = await _statuses(system)
    committed = max((status.get("commit", 0) for status in nodes.values() if status), default=0)
    report, end = Report(nodes, committed), time.monotonic() + CATCH_UP_SECONDS
    while len(report.clusters) < 2 and any(map(report.lag, report.members)) and time.monotonic() < end:
        await asyncio.sleep(PAUSE_SECONDS)
        report = Report(await _statuses(system), committed)
    return report


async def look_at_one_cluster(system: DistributedActorSystem) -> Report:
    """Like `look`. Raises ChangeRefusedError for several clusters: a command could reach any of them."""
    report = await look(system)
    if (text := several_clusters(report)) is not None:
        raise ChangeRefusedError(f"nothing was done. {text}")
    return report


async def _statuses(system: DistributedActorSystem) -> dict[str, Status | None]:
    """The answer of each node of the cluster, by node id; None for a member that does not answer."""

    async def ask(node_id: str) -> None:
        try:
            answers[node_id] = await system.ref(node_id, ACTOR).ask({"op": "status"}, timeout=ANSWER_SECONDS)
        except CastyError:
            answers[node_id] = None

    answers: dict[str, Status | None] = {}
    members, known = set[str](), set[str](system.peers)
    while new := known - answers.keys():
        await asyncio.gather(*map(ask, new))
        given = [status for status in answers.values() if status is not None]
        members = {row[0] for status in given for row in status["members"]}
        known = members.union(system.peers, *(status["servers"] for status in given))
    return {node_id: answers[node_id] for node_id in sorted(answers) if answers[node_id] or node_id in members}


def shown(report: Report, options: str) -> str:
    """The report as text. `options` complete the commands that it proposes."""
    if (text := several_clusters(report)) is not None:
        return text
    return "\n".join([*table(report, is_coloured=is_coloured()), "", *conclusions(report, options)])


async def show_status(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Prints the state of the cluster, once or until it is interrupted. Returns the exit status."""
    while True:
        report = await look(system)
        if arguments.json:
            print(json.dumps(report.summary(), default=bytes.hex), flush=True)
        else:
            text = shown(report, arguments.options)
            print(_page(text) if arguments.watch else text, flush=True)
        if not arguments.watch:
            return report.exit_status
        await asyncio.sleep(WATCH_SECONDS)


def _page(text: str) -> str:
    """The text with the time. On a terminal it replaces the one before it, without a blank moment."""
    text = f"{time.strftime('%H:%M:%S')}, every {WATCH_SECONDS:g} s; Ctrl-C ends it\n\n{text}\n"
    return "\x1b[H" + text.replace("\n", "\x1b[K\n") + "\x1b[J" if is_live() else text

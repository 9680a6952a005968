"""`casty status`: asks all nodes of a cluster for their state, and prints what follows from it."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time

from casty.cli.console import is_coloured, is_live
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ChangeRefusedError
from casty.monitoring.report import Report, conclusions, several_clusters, table
from casty.monitoring.survey import survey

WATCH_SECONDS = 2.0
"""Between two reports of `--watch`."""

LOOK_SECONDS = 0.25
"""Between two looks of `--restarted`."""
REFUSED_SECONDS = 2.0
"""A member with findings has so long to learn that no other one can do better, and to get ready."""
PATIENCE_SECONDS = 10.0
"""After each such time, `--restarted` shows what it waits for."""


async def look(system: DistributedActorSystem) -> Report:
    """See `survey`."""
    return await survey(parts_of(system))


async def look_at_one_cluster(system: DistributedActorSystem) -> Report:
    """Like `look`. Raises ChangeRefusedError for several clusters: a command could reach any of them."""
    report = await look(system)
    if (text := several_clusters(report)) is not None:
        raise ChangeRefusedError(f"nothing was done. {text}")
    return report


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
    if arguments.restarted is not None:
        report = await wait_for_restart(system, arguments.restarted, arguments.options)
        print(rendered(report, arguments))
        return 0 if report.lets_deploy_go_on(arguments.restarted) else 1
    while True:
        report = await look(system)
        text = rendered(report, arguments)
        print(_page(text) if arguments.watch and not arguments.json else text, flush=True)
        if not arguments.watch:
            return report.exit_status
        await asyncio.sleep(WATCH_SECONDS)


async def wait_for_restart(system: DistributedActorSystem, node_id: str, options: str) -> Report:
    """The first report that lets a deploy go on, or stops it. Raises ChangeRefusedError for no member."""
    clock = asyncio.get_running_loop().time
    not_refused_at = shown_at = clock()
    while True:
        report = await look_at_one_cluster(system)
        if report.members and node_id not in report.members:
            raise ChangeRefusedError(f"{node_id} is no member; the members are {', '.join(report.members)}")
        if not report.stops_deploy(node_id):
            not_refused_at = clock()
        if report.lets_deploy_go_on(node_id) or clock() >= not_refused_at + REFUSED_SECONDS:
            return report
        if clock() >= shown_at + PATIENCE_SECONDS:
            shown_at = clock()
            print(f"{shown(report, options)}\n\nWaiting; Ctrl-C ends it.\n", file=sys.stderr)
        await asyncio.sleep(LOOK_SECONDS)


def _page(text: str) -> str:
    """The text with the time. On a terminal it replaces the one before it, without a blank moment."""
    text = f"{time.strftime('%H:%M:%S')}, every {WATCH_SECONDS:g} s; Ctrl-C ends it\n\n{text}\n"
    return "\x1b[H" + text.replace("\n", "\x1b[K\n") + "\x1b[J" if is_live() else text

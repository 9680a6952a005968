"""The commands for a running cluster: connects to it, runs one command, and reports errors."""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import shlex
import time
from collections.abc import Iterable, Sequence

from casty.base import platform
from casty.cli.admin.actors import run_actors
from casty.cli.admin.backup import back_up
from casty.cli.admin.erase import erase
from casty.cli.admin.members import change_members, transfer
from casty.cli.admin.status import look, rendered, show_status
from casty.cli.console import complain
from casty.cli.exit_status import EXIT_REFUSED, EXIT_UNCERTAIN, EXIT_UNREACHABLE, EXIT_USAGE
from casty.cli.node.settings import Settings, settings_from
from casty.cluster.admin import ACTOR, ANSWER_SECONDS
from casty.cluster.events import CLI_ADDRESS
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ActorNotFoundError, CastyError, ChangeRefusedError, CommitUncertainError
from casty.log.calls.leader_route import PAUSE_SECONDS
from casty.monitoring.report import Report, Status, several_clusters

FIND_ATTEMPTS = 5
"""How often the command looks for a node of the cluster, for a second each, unless all seeds refuse it."""

COMMANDS = {
    "status": show_status,
    "members": change_members,
    "transfer": transfer,
    "backup": back_up,
    "erase": erase,
    "actors": run_actors,
}


def run_operation(arguments: argparse.Namespace) -> int:
    """Runs one command. Returns its exit status."""
    logging.basicConfig(handlers=[logging.NullHandler()])  # the command itself says what matters
    arguments.seeds = ",".join(getattr(arguments, "address", ())) or arguments.seeds
    arguments.options = _options(arguments)
    try:
        settings = settings_from(arguments, os.environ)
        settings.require_seeds()
        return asyncio.run(_run(arguments, settings))
    except CommitUncertainError as error:
        status, text = EXIT_UNCERTAIN, str(error)
    except CastyError as error:
        status, text = EXIT_REFUSED, str(error)
    except (ValueError, OSError) as error:
        status, text = EXIT_USAGE, str(error)
    complain(f"casty {arguments.command}: {text}")
    return status


def _options(arguments: argparse.Namespace) -> str:
    """The options that lead to this cluster, for the commands that a report proposes."""
    names = ("seeds", "cluster", "config", "tls_cert", "tls_key", "tls_ca", "node_id")
    given = {name: getattr(arguments, name) for name in names}
    return "".join(
        f" --{name.replace('_', '-')} {shlex.quote(value)}" for name, value in given.items() if value
    )


def _client(arguments: argparse.Namespace, settings: Settings, seeds: Sequence[str]) -> DistributedActorSystem:
    """A node that only asks others. Its id begins with the name in its certificate (spec HELLO-9)."""
    own = settings.certified_id() or f"operator-{platform.current().random.getrandbits(32):08x}"
    return DistributedActorSystem(
        "127.0.0.1",
        0,
        seeds,
        node_id=arguments.node_id or own,
        advertise=CLI_ADDRESS,
        cluster=settings.cluster,
        member=False,
        tls=settings.tls,
    )


async def _run(arguments: argparse.Namespace, settings: Settings) -> int:
    """Joins the cluster for as long as the command takes."""
    async with _client(arguments, settings, settings.seeds) as system:
        why_not = await _find(system, len(settings.seeds))
        if why_not is not None:
            complain(
                f"casty {arguments.command}: no node of cluster {settings.cluster!r} can be asked: {why_not}"
            )
            return EXIT_UNREACHABLE
        parts, end = parts_of(system), time.monotonic() + ANSWER_SECONDS
        while parts.mesh.address_book.is_reaching_seeds and time.monotonic() < end:
            await asyncio.sleep(PAUSE_SECONDS / 10)  # a slower seed may belong to another cluster
        while parts.mesh.has_untried_seeds and time.monotonic() < end:
            await asyncio.sleep(PAUSE_SECONDS / 10)  # the first node to answer may not have joined yet
        seeds = {cluster: str(seed) for seed, cluster in parts.raft_host.cluster.binding.at_seeds.items()}
        if len(seeds) < 2:
            return await COMMANDS[arguments.command](system, arguments)
    return await _report_clusters(arguments, settings, seeds.values())


async def _report_clusters(arguments: argparse.Namespace, settings: Settings, seeds: Iterable[str]) -> int:
    """Says that the seeds lead to several clusters. One client belongs to one of them (spec CLIENT-1)."""
    nodes: dict[str, Status | None] = {}
    for seed in seeds:
        async with _client(arguments, settings, [seed]) as system:
            await _find(system, 1)
            for node_id, status in (await look(system)).nodes.items():
                nodes[f"{node_id} (via {seed})" if node_id in nodes else node_id] = status
    report = Report(nodes)
    if arguments.command != "status":
        raise ChangeRefusedError(f"nothing was done. {several_clusters(report) or 'Check the seeds.'}")
    print(rendered(report, arguments))
    return report.exit_status


async def _find(system: DistributedActorSystem, seeds: int) -> str | None:
    """Waits until a node of the cluster can be asked. Returns why none can be, or None."""
    refusals, reasons = parts_of(system).mesh.refusals, list[str]()
    for _ in range(FIND_ATTEMPTS):
        try:
            await system.lookup(ACTOR, timeout=1.0)
        except ActorNotFoundError:
            reasons = [*refusals.reasons(), *refusals.problems()]
            if parts_of(system).mesh.has_untried_seeds:
                await asyncio.sleep(ANSWER_SECONDS / FIND_ATTEMPTS)  # the next address is dialled with backoff
            elif len(reasons) >= seeds:
                break
        else:
            return None
    return "; ".join(reasons) or "no node answers"

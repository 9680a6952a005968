"""`casty erase`: purge deleted data from every member's disk and wait for confirmation."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Iterator
from typing import Final

from casty.base.text import printable
from casty.cli.admin.status import fetch_cluster_report, fetch_report
from casty.cli.exit_status import EXIT_REFUSED, EXIT_UNCERTAIN
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.log.calls.log_service import checked
from casty.monitoring.report import GONE, Listed, Report, State, counted
from casty.replicated.protocol.requests import ACTOR
from casty.replicated.server.admin_service import Message

POLL_SECONDS: Final = 0.5

_PENDING_WORK: Final = {
    "letters": ("dead letter", "Drop or retry them", "outbox"),
    "messages": ("waiting message", "Wait until they have run, or drop them", "outbox"),
    "jobs": ("unfinished job", "Wait for them to finish, or cancel them", "jobs"),
}
"""Pending work that survives an erasure: its label, the remedy, and the subcommand that lists it."""


async def erase(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Run `casty erase` and return its exit status. Raises NotExecutedError if the leader times out."""
    loop = asyncio.get_running_loop()
    leader = parts_of(system).leader
    end = loop.time() + arguments.timeout
    await fetch_cluster_report(system)

    async def attempt() -> Message:
        return checked(await leader.ask(ACTOR, {"op": "erase"}))

    answer = await leader.retry(attempt, arguments.timeout)
    while True:
        report = await fetch_report(system)
        reasons = [(member, _pending_reason(report, member, answer["index"])) for member in report.listed]
        is_done = bool(reasons) and not any(reason for _, reason in reasons)
        if is_done or loop.time() >= end:
            break
        await asyncio.sleep(POLL_SECONDS)
    for member, reason in reasons:
        outcome = f"not erased, because {reason}" if reason else "erased"
        print(printable(f"{member.node_id}: {outcome}"))
    print("".join(f"{note}\n" for note in _notes(report, answer, arguments.options)))
    if not is_done:
        print(
            f"Deleted data may still be on a disk after {arguments.timeout:g} s. The members keep erasing it."
        )
        return EXIT_UNCERTAIN
    if any(answer[kind] for kind in _PENDING_WORK):
        print("Deleted actors still have messages or jobs. Run this command again once those are gone.")
        return EXIT_REFUSED
    print("Previously deleted data has been erased from every member's files. Backups are not affected.")
    return 0


def _pending_reason(report: Report, member: Listed, index: int) -> str | None:
    """Explain why a member's disk may still hold data that was deleted before the given log index.

    Return None if the member has erased that data.
    """
    status = report.nodes.get(member.node_id) or {}
    state = report.state(member)
    if state is State.LOST:
        return "it runs with another directory; delete the old one, and replace the member"
    if state in GONE or state is State.DUPLICATE:
        return f"it {state}"
    if "erasure" not in status:
        return "its Casty version does not support erasure"
    if status["erasure"]["index"] >= index:
        return None
    return status["erasure"]["obstacle"] or f"it {State.BEHIND if state is State.OK else state}"


def _notes(report: Report, answer: Message, options: str) -> Iterator[str]:
    for node_id in report.others:
        yield f"{node_id} is not a member. If it used to be, delete its directory."
    for kind, (name, remedy, command) in _PENDING_WORK.items():
        if answer[kind]:
            work = counted(answer[kind], name)
            yield f"Deleted actors have {work}. {remedy}:\n  casty actors {command}{options}"
    if answer["keys"]:
        keys = counted(answer["keys"], "idempotency key")
        yield f"The names of deleted actors stay in {keys} until these expire."

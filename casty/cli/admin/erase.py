"""`casty erase`: removes deleted data from the disks of all members, and says when it is gone."""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Iterator
from typing import Final

from casty.base.text import printable
from casty.cli.admin.status import look, look_at_one_cluster
from casty.cli.exit_status import EXIT_REFUSED, EXIT_UNCERTAIN
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.log.calls.log_service import checked
from casty.monitoring.report import GONE, Listed, Report, State, counted
from casty.replicated.protocol.requests import ACTOR
from casty.replicated.server.admin_service import Message

POLL_SECONDS: Final = 0.5

_LEFT: Final = {
    "letters": ("dead letter", "Drop them, or send them again", "outbox"),
    "messages": ("waiting message", "Wait until they have run, or drop them", "outbox"),
    "jobs": ("open job", "Wait until they have ended, or cancel them", "jobs"),
}
"""For the work that an erasure leaves: its name, the remedy, and the command that shows it."""


async def erase(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Returns the exit status. Raises NotExecutedError if no leader has done its part in time."""
    loop, leader = asyncio.get_running_loop(), parts_of(system).leader
    end = loop.time() + arguments.timeout
    await look_at_one_cluster(system)

    async def attempt() -> Message:
        return checked(await leader.ask(ACTOR, {"op": "erase"}))

    answer = await leader.retry(attempt, arguments.timeout)
    while True:
        report = await look(system)
        obstacles = [(member, _obstacle(report, member, answer["index"])) for member in report.listed]
        is_done = bool(obstacles) and not any(obstacle for _, obstacle in obstacles)
        if is_done or loop.time() >= end:
            break
        await asyncio.sleep(POLL_SECONDS)
    for member, obstacle in obstacles:
        print(
            printable(
                f"{member.node_id}: not erased, because {obstacle}" if obstacle else f"{member.node_id}: erased"
            )
        )
    print("".join(f"{note}\n" for note in _notes(report, answer, arguments.options)))
    if not is_done:
        print(
            f"Deleted data may still be on a disk after {arguments.timeout:g} s. Each member goes on by itself."
        )
        return EXIT_UNCERTAIN
    if any(answer[kind] for kind in _LEFT):
        print("Work of deleted actors is left. Run this command again when it is gone.")
        return EXIT_REFUSED
    print("What was deleted before this command is in no file of a member. Backups are not changed.")
    return 0


def _obstacle(report: Report, member: Listed, index: int) -> str | None:
    """Why the member may still have data from before the index; None if it has none."""
    status, state = report.nodes.get(member.node_id) or {}, report.state(member)
    if state is State.LOST:
        return "it runs with another directory; delete the old one, and replace the member"
    if state in GONE or state is State.TWICE:
        return f"it {state}"
    if "erasure" not in status:
        return "its version cannot erase"
    if status["erasure"]["index"] >= index:
        return None
    return status["erasure"]["obstacle"] or f"it {State.BEHIND if state is State.OK else state}"


def _notes(report: Report, answer: Message, options: str) -> Iterator[str]:
    for node_id in report.others:
        yield f"{node_id} is no member. If it was one, delete its directory."
    for kind, (name, remedy, command) in _LEFT.items():
        if answer[kind]:
            work = counted(answer[kind], name)
            yield f"Deleted actors have {work}. {remedy}:\n  casty actors {command}{options}"
    if answer["keys"]:
        keys = counted(answer["keys"], "idempotency key")
        yield f"The names of deleted actors stay in {keys} until these expire."

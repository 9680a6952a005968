"""`casty members` and `casty transfer`: change the members or the leader of a running cluster."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Collection, Iterable, Mapping

from casty.base.threads import run_in_thread
from casty.cli.admin.status import look, look_at_one_cluster, shown
from casty.cluster.system import DistributedActorSystem
from casty.errors import ChangeRefusedError, CommitUncertainError
from casty.log.calls.leader_route import PAUSE_SECONDS
from casty.monitoring.report import Listed, Report
from casty.raft.quorum import majority


async def change_members(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Adds, removes, replaces, promotes or demotes members, and prints the state of the cluster afterwards."""
    report = await _look_at_leader(system)
    change = _requested(arguments, report.members)
    if arguments.change in ("remove", "demote") and (warning := loss_of_tolerance(report, arguments.node)):
        print(warning)
        await confirm(arguments)
    try:
        await system.change_members(**change, timeout=arguments.timeout)
    except ChangeRefusedError as error:
        report = await look(system)
        if {*change.get("add", ()), *change.get("learners", ())} <= {*report.members, *report.others}:
            raise
        waiting = ", ".join(report.others) or "none"
        text = f"{error}. Check its node id, its seeds and its log. Nodes that can be added now: {waiting}"
        raise ChangeRefusedError(text) from None
    print(shown(await look(system), arguments.options))
    return 0


async def _look_at_leader(system: DistributedActorSystem) -> Report:
    """Like `look_at_one_cluster`. Raises ChangeRefusedError if only other nodes can reach the leader."""
    report = await look_at_one_cluster(system)
    if report.leader in report.relays:
        raise ChangeRefusedError(f"nothing was done: this command cannot reach the leader, {report.leader}")
    return report


def loss_of_tolerance(report: Report, leaving: Collection[str]) -> str | None:
    """A warning if fewer voters may fail without these votes, now or when all work again; else None."""
    before = [member for member in report.members.values() if member.role in ("voter", "incoming")]
    after = [member for member in before if member.node_id not in leaving]
    if not after:
        return None  # the leader refuses that
    needed, working = majority(len(after)), sum(map(report.counts, after))
    spare_before = sum(map(report.counts, before)) - majority(len(before))
    if working - needed >= spare_before and len(after) - needed >= len(before) - majority(len(before)):
        return None
    outcome = f"{working - needed or 'none'} may fail" if working >= needed else "it accepts no commands"
    voters = f"{working} of {len(after)} voters and needs {needed}"
    return f"This lowers the fault tolerance. Afterwards the cluster has {voters}: {outcome}."


async def confirm(arguments: argparse.Namespace) -> None:
    """Asks the operator, unless --yes is given. Raises ChangeRefusedError."""
    if not arguments.yes and not await run_in_thread(_is_confirmed):  # the connections must stay alive
        raise ChangeRefusedError("not confirmed; nothing was changed. With --yes it does not ask")


def _is_confirmed() -> bool:
    try:
        return input("Type yes to go on: ").strip().lower() in ("y", "yes")
    except EOFError:
        print()
        return False


def _requested(arguments: argparse.Namespace, members: Mapping[str, Listed]) -> dict[str, list[str]]:
    """The arguments of `change_members`.

    Raises ChangeRefusedError for a member that does not exist, and for a change that does something else.
    """
    voters = {node_id for node_id, member in members.items() if member.role in ("voter", "incoming")}
    if arguments.change == "add":
        if arguments.learner and (voting := sorted(voters.intersection(arguments.node))):
            raise ChangeRefusedError(f"{voting[0]} is a voter; `casty members demote` takes a vote away")
        return {"learners" if arguments.learner else "add": arguments.node}
    if arguments.change == "replace":
        old, new = arguments.old, arguments.new or arguments.old
        _check_listed([old], members)
        place = "learners" if members[old].role == "learner" else "add"
        if new != old and (new in voters or (new in members and place == "learners")):
            raise ChangeRefusedError(f"{new} is a member already; `casty members remove` only removes {old}")
        return {place: [new], "remove": [old] if new != old else []}
    _check_listed(arguments.node, members)
    return {{"remove": "remove", "promote": "add", "demote": "learners"}[arguments.change]: arguments.node}


def _check_listed(node_ids: Iterable[str], members: Mapping[str, Listed]) -> None:
    """Finds typing errors at once. The leader would wait for such a node, or have nothing to do."""
    for node_id in node_ids:
        if node_id not in members:
            raise ChangeRefusedError(
                f"{node_id} is no member; the members are {', '.join(members) or 'not known'}"
            )


async def transfer(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Lets another voter lead, and says which one does."""
    report = await _look_at_leader(system)
    if arguments.to is not None:
        _check_listed([arguments.to], report.members)
    end = time.monotonic() + arguments.timeout
    await system.transfer_leadership(arguments.to, timeout=arguments.timeout)
    while (leader := (await look(system)).known_leader) is None:
        if time.monotonic() > end:
            raise CommitUncertainError("the leader has handed over, but no node leads yet")
        await asyncio.sleep(PAUSE_SECONDS)  # the next leader has been asked to campaign
    print(f"{leader} leads")
    return 0

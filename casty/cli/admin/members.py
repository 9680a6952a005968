"""`casty members` and `casty transfer`: change the members or the leader of a running cluster."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Iterable, Mapping

from casty.cli.admin.report import Listed
from casty.cli.admin.status import look, look_at_one_cluster, shown
from casty.cluster.services.leader import PAUSE_SECONDS
from casty.cluster.system import DistributedActorSystem
from casty.errors import ChangeRefusedError, CommitUncertainError


async def change_members(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Adds, removes, replaces, promotes or demotes members, and prints the state of the cluster afterwards."""
    change = _requested(arguments, (await look_at_one_cluster(system)).members)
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
    report = await look_at_one_cluster(system)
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

"""`casty members` and `casty transfer-leadership`: change a running cluster's membership or leader."""

import argparse
import asyncio
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from casty.base.stalls import POLL_SECONDS_MAX
from casty.base.threads import run_in_thread
from casty.cli.admin.progress import ProgressLine
from casty.cli.admin.status import fetch_cluster_report, fetch_report, format_report
from casty.cli.output import say, write
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ChangeRefusedError, CommitUncertainError
from casty.monitoring.report import Listed, Report
from casty.raft.quorum import majority
from casty.raft_host.calls.leader_route import PAUSE_SECONDS, describe_unreachable_leader


async def change_members(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Apply the requested membership change and print the resulting cluster status."""
    report = await _require_reachable_leader(system)
    change = _requested(arguments, report.members)
    if arguments.change in ("remove", "demote") and (warning := loss_of_tolerance(report, arguments.node)):
        say(warning)
        await confirm(arguments)
    try:
        await _change_with_progress(system, change, arguments.timeout)
    except ChangeRefusedError as error:
        report = await fetch_report(system)
        if {*change.get("add", ()), *change.get("learners", ())} <= {*report.members, *report.others}:
            raise
        waiting = ", ".join(report.others) or "none"
        text = f"{error}. Check the new node's id, seeds and log. Nodes that can be added now: {waiting}"
        raise ChangeRefusedError(text) from None
    write(format_report(await fetch_report(system), arguments.options))
    return 0


async def _change_with_progress(
    system: DistributedActorSystem, change: Mapping[str, list[str]], seconds: float
) -> None:
    async def show(line: ProgressLine) -> None:
        # The leader reports only what is left, so the most that has been left stands in for the total.
        totals = Counter[str]()
        while True:
            await asyncio.sleep(POLL_SECONDS_MAX)
            texts: list[str] = []
            remaining = Counter[str]()
            for node_id, lacking in (await parts_of(system).leader_calls.catch_up()).items():
                texts += [f"{node_id} has {left:,} {unit} left to copy" for unit, left in lacking.items()]
                remaining.update(lacking)
            totals |= remaining
            unit = "bytes" if remaining["bytes"] else "entries"  # a snapshot is copied before the log
            line.show("; ".join(texts), totals[unit] - remaining[unit], totals[unit])

    with ProgressLine() as line:
        showing = asyncio.create_task(show(line))
        try:
            await system.change_members(**change, timeout=seconds)
        finally:
            showing.cancel()


async def _require_reachable_leader(system: DistributedActorSystem) -> Report:
    """Fetch the cluster's status. Raises ChangeRefusedError if the leader is not directly reachable."""
    report = await fetch_cluster_report(system)
    if report.leader is not None and report.leader in report.relays:
        raise ChangeRefusedError(f"nothing was done: {describe_unreachable_leader(report.leader)}")
    return report


def loss_of_tolerance(report: Report, leaving: Collection[str]) -> str | None:
    """Return a warning if losing these voters reduces fault tolerance, now or once all nodes are healthy."""
    before = [member for member in report.members.values() if member.role in ("voter", "incoming")]
    after = [member for member in before if member.node_id not in leaving]
    if not after:
        return None  # the leader refuses that
    needed = majority(len(after))
    working = sum(map(report.counts, after))
    spare_before = report.tolerance_of(before)
    spare_after = report.tolerance_of(after)
    if spare_after >= spare_before and len(after) - needed >= len(before) - majority(len(before)):
        return None
    if working >= needed:
        outcome = f"{spare_after or 'none'} may fail"
    else:
        outcome = "it cannot accept writes"
    voters = f"{working} of {len(after)} voters and needs {needed}"
    return f"This lowers the fault tolerance. Afterwards the cluster has {voters}: {outcome}."


async def confirm(arguments: argparse.Namespace) -> None:
    """Prompt for confirmation unless --yes was given. Raises ChangeRefusedError if the operator declines."""
    if not arguments.yes and not await run_in_thread(is_confirmed):  # the connections must stay alive
        raise ChangeRefusedError("not confirmed; nothing was changed. Pass --yes to skip the prompt")


def is_confirmed() -> bool:
    """Prompt on the terminal, and return whether the operator agreed."""
    try:
        return input("Type yes to continue: ").strip().lower() in ("y", "yes")
    except EOFError:
        say("")
        return False


def _requested(arguments: argparse.Namespace, members: Mapping[str, Listed]) -> dict[str, list[str]]:
    """Translate the command line into keyword arguments for `change_members`.

    Raises ChangeRefusedError for an unknown member, or if the change would not do what the command says,
    such as an `add` that demotes a voter.
    """
    voters = {node_id for node_id, member in members.items() if member.role in ("voter", "incoming")}
    if arguments.change == "add":
        if arguments.learner and (voting := sorted(voters.intersection(arguments.node))):
            raise ChangeRefusedError(f"{voting[0]} is a voter; use `casty members demote` to make it a learner")
        return {"learners" if arguments.learner else "add": arguments.node}
    if arguments.change == "replace":
        old = arguments.old
        new = arguments.new or arguments.old
        _check_listed([old], members)
        keyword = "learners" if members[old].role == "learner" else "add"
        if new != old and (new in voters or (new in members and keyword == "learners")):
            raise ChangeRefusedError(f"{new} is already a member; use `casty members remove` to remove {old}")
        return {keyword: [new], "remove": [old] if new != old else []}
    _check_listed(arguments.node, members)
    return {{"remove": "remove", "promote": "add", "demote": "learners"}[arguments.change]: arguments.node}


def _check_listed(node_ids: Iterable[str], members: Mapping[str, Listed]) -> None:
    """Reject unknown node ids before contacting the leader.

    Given a mistyped id, the leader would either wait for that node or silently do nothing.
    """
    for node_id in node_ids:
        if node_id not in members:
            raise ChangeRefusedError(
                f"{node_id} is not a member; the members are {', '.join(members) or 'not known'}"
            )


async def transfer(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Transfer leadership to another voter and print the new leader."""
    report = await _require_reachable_leader(system)
    if arguments.to is not None:
        _check_listed([arguments.to], report.members)
    end = time.monotonic() + arguments.timeout
    await system.transfer_leadership(arguments.to, timeout=arguments.timeout)
    while (leader := (await fetch_report(system)).known_leader) is None:
        if time.monotonic() > end:
            raise CommitUncertainError("no new leader has been elected yet; check `casty status`")
        await asyncio.sleep(PAUSE_SECONDS)  # the next leader has been asked to campaign
    say(f"{leader} is now the leader")
    return 0

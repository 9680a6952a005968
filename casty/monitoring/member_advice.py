"""Explains each problem that a single member can have, and its remedy. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from casty.base.text import in_units, printable
from casty.monitoring.formatting import sentence
from casty.monitoring.report import RESTORED_INDEX_MIN, Report, State
from casty.replicated.upgrades.scan import describe_unreadable


def advice_for(report: Report, node_id: str, state: State, others: Iterator[str], options: str) -> str:
    """Explain one of a member's problems, and say how to fix it.

    Args:
        report: The status of the cluster.
        node_id: The member that has the problem.
        state: The problem, as returned by `Report.problems_of`.
        others: The ids of running non-members. One is consumed if it is suggested as a replacement.
        options: The connection options to append to each suggested command.
    """
    description = _describe_problem(report, node_id, state)
    return description or _recovery_advice(report, node_id, state, others, options)


def _describe_problem(report: Report, node_id: str, state: State) -> str | None:
    """Describe a member's problem and its remedy, or return None if it is down or has lost its data."""
    status = report.nodes[node_id] or {}
    lag = report.lag(node_id)
    match state:
        case State.BEHIND:
            if lag < RESTORED_INDEX_MIN:
                return f"Its lag is {lag:,}. Wait until that is 0."
            return "Wait until its lag is 0."
        case State.CUT_OFF:
            return sentence(status.get("stale") or status["outlook"] or "it has no connection with the leader")
        case State.DUPLICATE:
            address = report.members[node_id].address
            duplicates = " and ".join(sorted({status["address"], *report.duplicates_of(node_id)} - {address}))
            if duplicates:
                which = f"the one at {duplicates}"
            else:
                which = "the other one, which announces the same address"
            return f"The member is at {address}. Stop {which}."
        case State.HANGS:
            return f"A write has not finished in {status['writing']:,.0f} s. Check the disk."
        case State.FULL | State.LOW:
            free, reserve = (in_units(status["space"][name]) for name in ("free", "reserve"))
            return f"It has {free} free, and its reserve is {reserve}. Free up space or enlarge the disk."
        case State.STORE_FULL | State.STORE_LOW | State.STORE_WAITING:
            return _memory_advice(status["memory"])
        case State.SLOW:
            return f"A recent write took {status['fsync']:,.1f} s. Check the disk, and what else uses it."
        case State.MISSING_CODE:
            names = ", ".join(report.missing_code(node_id))
            return f"Other members have {names}. Start the same version of your program on all members."
        case State.APPLY_BLOCKED:
            return f"{sentence(status['impaired'])} It stores the log, but cannot take snapshots."
        case State.STUCK:
            return (
                f"It has applied nothing for {status['stuck']:,.0f} s. Check what its apply callback waits for."
            )
        case State.CHECKING:
            return check_progress(status["check"])
        case State.UNREADABLE:
            return _unreadable(status["check"])
        case State.DAMAGED:
            return f"{status['damage']}. It cannot restart from this log. Replace it, using an empty directory."
        case State.UNSAVED:
            how = "Its log keeps growing. Fix the cause; the next snapshot or a restart clears this warning."
            return f"The last one raised {status['snapshot_failure']}.\n  {how}"
        case State.SKEWED:
            way = "ahead of" if status["skew"] > 0 else "behind"
            return f"It is {abs(status['skew']):,.1f} s {way} the other voters. Synchronize its clock."
        case State.EXPIRING:
            return (
                f"It {status['expiring']}. Replace the files; no restart is needed: casty certificates --help"
            )
        case _:
            return None


_UNCHECKED = (
    "It is ready because of --accept-unreadable, but has not finished looking for unreadable records. "
    "Run `casty status` later for the complete list."
)


def check_progress(check: Mapping[str, Any]) -> str:
    """Describe the progress of a member's compatibility check, given the field `check` of its status."""
    progress = f"It is {check.get('percent', 0)}% done, and has decoded {check['read']:,} records."
    if check.get("is_ready_unchecked") and not check["findings"]:
        return f"{progress}\n  {_UNCHECKED}"
    if check["is_ready"]:
        return progress
    return f"{progress} It is not ready until the check has finished."


def _unreadable(check: Mapping[str, Any]) -> str:
    """List the records that a member cannot read, followed by the remedy."""
    lines = [
        "Its application version cannot read:",
        *(printable(describe_unreadable(each)) for each in check["findings"]),
    ]
    lines.append("Start a version that reads them, or repair or delete them with `casty actors`.")
    if check.get("is_ready_unchecked"):
        lines.append(_UNCHECKED)
    elif check.get("awaits_peer"):  # sent only by Casty 0.5
        lines.append("It is not ready yet: another member is still checking whether it can read them.")
    elif not check["is_ready"]:
        lines.append(
            "It is not ready, so stop the deploy. For an urgent rollback, give it --accept-unreadable."
        )
    return "\n  ".join(lines)


def _recovery_advice(report: Report, node_id: str, state: State, others: Iterator[str], options: str) -> str:
    """Suggest how to recover a lost member. `others` supplies spare nodes that could replace the member."""
    status = report.nodes[node_id] or {}
    replace = f"casty members replace {node_id}"
    why = f"{status['failure']}. " if state is State.FAILED else ""
    match state:
        case State.LOST if status["replaces"]:
            return "It is copying the data from the other members and will regain its vote automatically."
        case State.LOST if report.spare >= 0:
            return f"It is copying the data from the other members. Restore its vote:\n  {replace}{options}"
        case State.LOST:
            return "It can copy the data from the other members once they elect a leader."
        case _ if report.spare < 0:
            return f"{why}Start it again."
        case _:
            new = next(others, None)
            how = f"{why}Start it again, or put {new or 'a new node'} in its place"
            return f"{how}:\n  {replace} {new or 'NEW'}{options}"


def _memory_advice(memory: dict[str, Any]) -> str:
    """Explain why a member's store is short of memory, given that section of its status."""
    usage = f"Its store uses {in_units(memory['size'])} of {in_units(memory['limit'])}"
    remedy = "add memory and raise --max-store-size"
    if memory.get("is_waiting"):
        return f"{usage}, so writes wait until it is saved. If this happens often, {remedy}."
    if memory.get("obstacle"):
        usage += f", and cannot move data to disk, because {memory['obstacle']}"
    elif memory.get("is_paged"):
        usage += ", mostly for the index of its data on disk"
    return f"{usage}. Delete data, or {remedy}."

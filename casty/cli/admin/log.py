"""`casty log`: list the entries in one member's Raft log."""

import argparse
import sys
from collections.abc import Iterator, Sequence
from typing import Final

from casty.cli.admin.status import fetch_cluster_report
from casty.cli.output import escape, say, write
from casty.cluster.log_listing import LogRow
from casty.cluster.system import DistributedActorSystem, parts_of
from casty.errors import ChangeRefusedError
from casty.monitoring.json_output import ListedEntry, LogOutput, to_json
from casty.monitoring.report import Report
from casty.monitoring.survey import ask_member
from casty.monitoring.values import time_text, value_text
from casty.raft.events import Result

LIMIT_MAX: Final = 10_000

PAGE_SECONDS: Final = 10.0
"""How long a member may take to read one page from its disk."""

_DESCRIPTIONS: Final = {
    "session": "<a caller opens a session>",
    "batch": "<writes of replicated actors, jobs or leases>",
    "members": "<the list of members>",
    "noop": "<no operation>",
}


async def show_log(system: DistributedActorSystem, arguments: argparse.Namespace) -> int:
    """Run `casty log` and return its exit status."""
    if not 1 <= arguments.limit <= LIMIT_MAX:
        raise ValueError(f"--limit must be 1 to {LIMIT_MAX:,}, not {arguments.limit}; use --from to get more")
    if arguments.first is not None and arguments.first < 1:
        raise ValueError(f"--from must be a log index, which is at least 1, not {arguments.first}")
    report = await fetch_cluster_report(system)
    node_id = arguments.member or _best_member(report)
    first, last = _range_on(report, node_id)
    start = max(first, arguments.first or last - arguments.limit + 1)
    rows = await _read(system, node_id, start, min(last, start + arguments.limit - 1))
    output = LogOutput(member=node_id, first=first, last=last, entries=[_listed(row) for row in rows])
    if arguments.json:
        write(to_json(output))
        return 0
    if rows:
        write("\n".join(_lines(output["entries"])) + "\n")
    extent = f"has the entries {first} to {last}" if first <= last else "is empty"
    compacted = f" A snapshot has replaced those up to {first - 1}." if first > 1 else ""
    say(f"The log of {node_id} {extent}.{compacted}")
    return 0


def _best_member(report: Report) -> str:
    """Choose the leader, or else the member that has applied the most, since it knows the most outcomes."""
    able = [node_id for node_id in report.members if "first" in report.raft_fields(node_id)]
    if report.leader in able and report.leader not in report.relays:
        return report.leader
    if not report.members:
        raise ChangeRefusedError("no cluster has formed, so there is no log; see `casty status`")
    return max(
        able or report.members,
        key=lambda node_id: (node_id not in report.relays, report.raft_fields(node_id).get("applied", -1)),
    )


def _range_on(report: Report, node_id: str) -> tuple[int, int]:
    """Return the first and last index of a member's log. Raise ChangeRefusedError if it cannot list them."""
    if node_id not in report.members:
        members = ", ".join(report.members) or "not known"
        raise ChangeRefusedError(f"{node_id} is not a member; the members are {members}")
    status = report.raft_fields(node_id)
    if "last" not in status:
        state = report.state(report.members[node_id])
        raise ChangeRefusedError(f"{node_id} {state}; choose another member with --member")
    if "first" not in status:
        raise ChangeRefusedError(f"{node_id} needs Casty 2.1 or later to list its log; upgrade it")
    return status["first"], status["last"]


async def _read(system: DistributedActorSystem, node_id: str, first: int, last: int) -> list[LogRow]:
    rows: list[LogRow] = []
    while first <= last:
        request = {"op": "log", "from": first, "to": last}
        answer = await ask_member(parts_of(system), node_id, request, PAGE_SECONDS)
        if answer["result"] != Result.DONE:
            raise ChangeRefusedError(f"{node_id} cannot list its log: {answer['reason']}")
        page: list[LogRow] = answer["entries"]
        if not page:
            break
        if rows and page[0]["index"] != first:
            raise ChangeRefusedError(f"a snapshot has just replaced entry {first} on {node_id}; try again")
        rows += page
        first = page[-1]["index"] + 1
    return rows


def _listed(row: LogRow) -> ListedEntry:
    stored = row["command"] or row["size"]
    return {
        "index": row["index"],
        "term": row["term"],
        "kind": row["kind"],
        "time": time_text(row["time"]) if row["time"] > 0 else None,
        "command": value_text(stored) if row["kind"] == "command" else None,
        "outcome": row["outcome"],
    }


def _lines(entries: Sequence[ListedEntry]) -> Iterator[str]:
    """Lay out one line for each entry. `TextTable` would move long commands into a table of their own."""
    rows = [("INDEX", "TIME", "OUTCOME", "COMMAND")]
    for entry in entries:
        command = entry["command"] or _DESCRIPTIONS.get(entry["kind"], entry["kind"])
        rows.append((str(entry["index"]), entry["time"] or "-", entry["outcome"] or "-", command))
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    for index, time, outcome, command in rows:
        yield escape(f"{index:>{widths[0]}}  {time:{widths[1]}}  {outcome:{widths[2]}}  {command}", sys.stdout)

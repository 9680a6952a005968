"""Builds the tables that `casty status`, `casty actors` and the web page show. Pure."""

from collections.abc import Mapping, Sequence
from typing import Any

from casty.base.text import escape_name, in_units, printable
from casty.monitoring.archive import ArchiveReport
from casty.monitoring.formatting import duration
from casty.monitoring.hosts import DistributedType
from casty.monitoring.indexes import IndexReport
from casty.monitoring.report import RESTORED_INDEX_MIN, Report
from casty.node.status import JobStatistics, NodeStatus

NUMBERS = ("TERM", "COMMIT", "APPLIED", "LAG", "SNAPSHOT")
HEADER = ("NODE", "ROLE", "STATE", *NUMBERS, "DISK", "VERSION", "ADDRESS")
BACKLOG_NUMBERS = ("WAITING", "SLOTS IN USE")
JOB_NUMBERS = ("WAITING", "RUNNING", "RETRYING", "AGE", "ATTEMPTS", "FAILED", "DEAD")
HOST_NUMBERS = ("SHARDS", "ACTORS")
INDEX_NUMBERS = ("BUILT", "ACTORS")
TOP_NUMBERS = ("MESSAGES", "SIZE")
BUSY_NUMBERS = ("RUNNING", "QUEUED")
NUMERIC_COLUMNS = frozenset(
    (*NUMBERS, *JOB_NUMBERS, *BACKLOG_NUMBERS, *HOST_NUMBERS, *INDEX_NUMBERS, *TOP_NUMBERS, *BUSY_NUMBERS)
)
"""The headings of the columns that are aligned to the right."""


def rows(report: Report) -> list[tuple[str, ...]]:
    """Return the status table: a header row, then one row per node."""
    return [HEADER, *(_row(report, node_id) for node_id in sorted([*report.members, *report.others]))]


def _row(report: Report, node_id: str) -> tuple[str, ...]:
    status = report.nodes[node_id]
    member = report.members.get(node_id)
    role = "non-member" if report.members else "-"
    state = "-"
    lag = None
    if member is not None:
        role = member.role
        state = str(report.state(member))
        lag = report.lag(node_id)
        if status is None:
            return node_id, role, state, *["-"] * (len(NUMBERS) + 2), member.address or "-"
    assert status is not None, "only members are known without an answer"
    commit, applied, snapshot = (_index(report, index) for index in _log_indexes(status))
    shown = (
        _number(status.get("term")),
        commit,
        applied,
        "all" if (lag or 0) >= RESTORED_INDEX_MIN else _number(lag),
        snapshot,
    )
    disk = "yes" if status["disk"] else "memory"
    space = status.get("space")
    if space:
        disk = f"{1 - space['free'] / space['total']:.0%}"
    if node_id == report.leader:
        role = "leader"
    return node_id, role, state, *shown, disk, status.get("version", "-"), status["address"]


def _log_indexes(status: NodeStatus) -> tuple[int | None, int | None, int | None]:
    return status.get("commit"), status.get("applied"), status.get("snapshot")


def _number(number: int | None) -> str:
    return f"{number:,}" if number is not None else "-"


def _index(report: Report, index: int | None) -> str:
    """Format a log index, omitting leading digits that all the very large indexes in the table share."""
    indexes = (each or 0 for status in report.nodes.values() if status for each in _log_indexes(status))
    starts = {each // 10**9 for each in indexes if each >= RESTORED_INDEX_MIN}
    if index is None or index < RESTORED_INDEX_MIN or len(starts) > 1:
        return _number(index)
    return f"…{index % 10**9:011,}"


def job_rows(classes: Mapping[str, JobStatistics]) -> list[tuple[str, ...]]:
    """Return the jobs table: a header row, then one row per job class."""
    lines: list[tuple[str, ...]] = [("CLASS", *JOB_NUMBERS)]
    for name, statistics in classes.items():
        unfinished = (statistics["waiting"], statistics["running"], statistics["paused"])
        totals = (statistics["attempts"], statistics["failures"], statistics["dead"])
        age = duration(statistics["age"]) if any(unfinished) else "-"
        lines.append((name, *map(_number, unfinished), age, *map(_number, totals)))
    return lines


def host_rows(types: Mapping[str, DistributedType]) -> list[tuple[str, ...]]:
    """Return the table of distributed actors: a header row, then one row per type and host."""
    lines: list[tuple[str, ...]] = [("TYPE", "HOST", "STATE", *HOST_NUMBERS)]
    for name, each in types.items():
        for node_id, host in each.hosts.items():
            lines.append(
                (printable(name), node_id, str(host.state), _number(host.shards), _number(host.actors))
            )
        if each.unhosted:
            lines.append((printable(name), "-", "has no host", _number(each.unhosted), "-"))
    return lines


def index_rows(indexes: Mapping[str, IndexReport]) -> list[tuple[str, ...]]:
    """Return the table of secondary indexes: a header row, then one row per index."""
    lines: list[tuple[str, ...]] = [("INDEX", "STATE", *INDEX_NUMBERS)]
    for name, index in indexes.items():
        lines.append((printable(name), str(index.state), f"{index.percent} %", _number(index.total)))
    return lines


def archive_rows(archive: ArchiveReport | None) -> list[tuple[str, ...]]:
    """Return the status table of the continuous backup: a header row, then one row if there is a backup."""
    header = ("STATE", "BEHIND", "RETENTION", "CHAIN")
    if archive is None:
        return [header]
    if archive.needs_attention:
        state = "needs attention"
    elif archive.age is None:
        state = "has no leader"
    else:
        state = "ok"
    age = "-" if archive.age is None else duration(archive.age)
    return [header, (state, age, f"{archive.days} d", printable(archive.chain or "-"))]


def backlog_rows(backlogs: Sequence[Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """Return the table of the keys that have the most waiting jobs of a class: a header, then a row per key."""
    lines = [(printable(each["key"]), _number(each["waiting"]), _number(each["slots"])) for each in backlogs]
    return [("KEY", *BACKLOG_NUMBERS), *lines]


def top_rows(top: Mapping[str, Any]) -> dict[str, list[tuple[str, ...]]]:
    """Return the tables of the "busiest" and "largest" replicated actors, each with a header row."""
    busiest = [(escape_name(address), _number(count)) for address, count in top["busiest"]]
    largest = [(escape_name(address), in_units(size)) for address, size in top["largest"]]
    return {"busiest": [("ACTOR", "MESSAGES"), *busiest], "largest": [("ACTOR", "SIZE"), *largest]}

"""Diagnoses a cluster from its nodes' status responses, and formats the `casty status` report. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import chain, starmap
from typing import Any, Final, NamedTuple

from casty.base.text import in_units, printable
from casty.log.members.disk_quota import SLOW_SECONDS
from casty.monitoring.archive import ArchiveReport, archive_of
from casty.monitoring.hosts import DistributedType, overview
from casty.monitoring.indexes import BuildState, IndexReport, indexes_in
from casty.raft.quorum import majority
from casty.replicated.protocol.shard_table import SHARDS
from casty.replicated.store.pauses import BY_RESTORE
from casty.replicated.upgrades.compatibility_check import describe_unreadable
from casty.wire import store_formats

type Status = dict[str, Any]
"""One node's status response, as built by `casty.cluster.admin.status`."""

HIDDEN: Final = "(hidden while browsing is off; see `casty status` or the node's log)"
"""The text that replaces application data in a redacted status."""

WRITE_SECONDS: Final = 1.0
"""A disk is considered hung once a single write has taken this long."""
STUCK_SECONDS: Final = 5.0
"""A lagging member is considered stuck once it has applied nothing for this long."""
SKEW_SECONDS: Final = 2.0
"""Clock skew above this threshold is reported."""
OUTBOX_SECONDS: Final = 60.0
"""The outbox needs attention once a message or timer has waited this long."""
UNATTENDED_SECONDS: Final = 60.0
"""A job class is assumed to have no worker once its jobs have waited this long with none running."""
FAILING_SECONDS: Final = 900.0
"""A job needs attention if it is still failing at this age."""


class State(StrEnum):
    """The state of a member, as an operator sees it."""

    OK = "ok"
    BEHIND = "is catching up"
    CUT_OFF = "is cut off"
    UNREACHABLE = "does not answer"
    FAILED = "has failed"
    LOST = "lost its data"
    DUPLICATE = "is running twice"
    FULL = "has a full disk"
    STORE_FULL = "has a full store"
    HANGS = "has a stalled disk"
    APPLY_BLOCKED = "cannot apply the log"
    MISSING_CODE = "lacks code"
    STUCK = "is stuck"
    UNREADABLE = "cannot read the store"
    CHECKING = "is checking the store"
    DAMAGED = "has a damaged log"
    UNSAVED = "fails to take snapshots"
    LOW = "is low on disk space"
    STORE_WAITING = "is waiting for a snapshot"
    STORE_LOW = "is low on memory"
    SLOW = "has a slow disk"
    SKEWED = "has a wrong clock"
    EXPIRING = "needs a new certificate"


GONE: Final = frozenset({State.UNREACHABLE, State.FAILED, State.LOST})
"""The states of members whose data may be lost."""


class Listed(NamedTuple):
    """A server in the current cluster configuration."""

    node_id: str
    role: str
    store: bytes
    address: str | None
    is_connected: bool


@dataclass(frozen=True, slots=True)
class Report:
    """The status of all nodes at one moment, and the conclusions drawn from it."""

    nodes: dict[str, Status | None]
    """Each node's status, or None for a member that did not answer."""
    committed: int = 0
    """The log index up to which every member should have applied the log by now."""
    relays: Mapping[str, str] = field(default_factory=dict[str, str])
    """Maps each node that could not be reached directly to the node that relayed its status."""
    duplicates: Sequence[tuple[str, str]] = ()
    """(node id, address) of processes that the surveying node rejected for using a duplicate node id."""
    hosting: Mapping[str, object] = field(default_factory=dict[str, object])
    """The counts of distributed actors from non-member hosts, which have no status, by node id."""

    @property
    def clusters(self) -> dict[bytes, list[Status]]:
        """The nodes' statuses, grouped by cluster id.

        The rest of the report is valid only if all nodes belong to the same cluster.
        """
        clusters: dict[bytes, list[Status]] = {}
        for status in self.nodes.values():
            if status is not None and status.get("cluster_id"):
                clusters.setdefault(status["cluster_id"], []).append(status)
        return clusters

    @property
    def newest(self) -> Status | None:
        """The most authoritative status response, or None if no node has a log.

        This is the leader's response if available, and otherwise the most up-to-date node's.
        """
        views = [status for status in self.nodes.values() if status and status["members"]]
        ranks = [(view.get("term", 0), view["role"] == "leader", view["leader"] is not None) for view in views]
        return views[ranks.index(max(ranks))] if views else None

    @property
    def known_leader(self) -> str | None:
        """The leader according to the newest status, whether or not that leader answered."""
        return self.newest["leader"] if self.newest is not None else None

    @property
    def leader(self) -> str | None:
        """The confirmed leader, or None if the reported leader did not answer or has stepped down."""
        leader = self.known_leader or ""
        status = self.nodes.get(leader)
        member = self.members.get(leader)
        if status is None:
            return None
        if status["role"] == "leader":
            return leader
        is_duplicate = (
            member and member.is_connected and (status["store"] != member.store or self.duplicates_of(leader))
        )
        return leader if is_duplicate else None  # A duplicate process answered in place of the real leader.

    @property
    def listed(self) -> tuple[Listed, ...]:
        """All servers in the cluster configuration. A node id may appear twice during a membership change."""
        if self.newest is None:
            return ()
        return tuple(starmap(Listed, self.newest["members"]))

    @property
    def members(self) -> dict[str, Listed]:
        """The cluster members by node id. If a node id is listed twice, the voter takes precedence."""
        members: dict[str, Listed] = {}
        for member in self.listed:  # the voters come first
            members.setdefault(member.node_id, member)
        return members

    @property
    def others(self) -> list[str]:
        """The ids of the nodes that answered but are not members."""
        return [node_id for node_id, status in self.nodes.items() if status and node_id not in self.members]

    @property
    def is_changing(self) -> bool:
        return any(member.role in ("newcomer", "incoming", "outgoing") for member in self.listed)

    def lag(self, node_id: str) -> int:
        """Return the number of committed entries that a node has not applied."""
        status = self.nodes[node_id] or {}
        return max(0, self.committed - status.get("applied", self.committed))

    def missing_code(self, node_id: str) -> list[str]:
        """Describe the apply callback and actor types that other members have but this node is missing."""
        own = self.nodes[node_id] or {}
        if "classes" not in own:
            return []
        others = [self.nodes[each] or {} for each in self.members]
        classes = {name for status in others for name in status.get("classes", ())} - set(own["classes"])
        needs_callback = not own.get("callback") and any(status.get("callback") for status in others)
        names = [f"the replicated actors {name!r}" for name in sorted(classes)]
        return ["the apply callback", *names] if needs_callback else names

    @property
    def outbox(self) -> dict[str, Any] | None:
        """Outbox statistics with a `needs_attention` flag, or None if no node reported them."""
        outbox = (self.newest or {}).get("outbox")
        if outbox is None:
            return None
        seconds = max(outbox["age"], outbox.get("overdue", 0))
        return {**outbox, "needs_attention": outbox["dead"] > 0 or seconds >= OUTBOX_SECONDS}

    @property
    def jobs(self) -> dict[str, dict[str, Any]]:
        """Statistics for each job class, with a `needs_attention` flag."""
        classes: dict[str, dict[str, Any]] = (self.newest or {}).get("jobs", {})
        return {name: {**of, "needs_attention": any(job_warnings(name, of))} for name, of in classes.items()}

    @property
    def distributed(self) -> dict[str, DistributedType]:
        """The hosts of each distributed actor type. This is empty unless the newest status has shard tables."""
        newest = self.newest or {}
        if "shards" not in newest:
            return {}
        hosting = {node_id: status.get("hosting") for node_id, status in self.nodes.items() if status}
        return overview(newest["shards"], {**self.hosting, **hosting})

    @property
    def indexes(self) -> dict[str, IndexReport]:
        """The secondary indexes that any member declares, by their full names, such as "user.by_email".

        Only the leader builds indexes, so its answer takes precedence. Without a leader, this is empty.
        """
        if self.leader is None:
            return {}
        indexes = self._indexes_of(self.leader)
        for node_id in self.members:
            for name, index in self._indexes_of(node_id).items():
                if index.state is BuildState.NEEDS_FORMAT:
                    indexes.setdefault(name, index)
                else:
                    indexes.setdefault(name, IndexReport(BuildState.NEEDS_LEADER, total=index.total))
        return dict(sorted(indexes.items()))

    def _indexes_of(self, node_id: str) -> dict[str, IndexReport]:
        return indexes_in((self.nodes.get(node_id) or {}).get("indexes"))

    @property
    def archive(self) -> ArchiveReport | None:
        """The state of the archive, or None if no member that answered has one."""
        running = {
            node_id: status
            for node_id in self.members
            if (status := self.nodes.get(node_id)) and status["failure"] is None
        }
        voters = {member.node_id for member in self.listed if member.role != "learner"}
        return archive_of(running, voters, self.leader)

    @property
    def paused(self) -> dict[str, str]:
        """A mapping from paused actor types to the reasons for pausing. An empty key means all types."""
        return dict((self.newest or {}).get("paused", {}))

    def duplicates_of(self, node_id: str) -> list[str]:
        """Return the addresses of processes that were rejected because this node id was already in use."""
        seen = chain(self.duplicates, *(status.get("twins", ()) for status in self.nodes.values() if status))
        return [address for who, address in seen if who == node_id]

    def problems_of(self, member: Listed) -> list[State]:
        """Return all of a member's problems, most severe first."""
        status = self.nodes[member.node_id]
        if status is None:
            return [State.UNREACHABLE]
        if status["failure"] is not None:
            return [State.FAILED]
        if status["store"] != member.store:
            return [State.DUPLICATE if member.is_connected else State.LOST]
        if self.duplicates_of(member.node_id):
            return [State.DUPLICATE]  # Either process may have answered, so the status cannot be trusted.
        causes = {
            State.HANGS: status.get("writing", 0) >= WRITE_SECONDS,
            State.CUT_OFF: self._is_cut_off(member, status),
            State.MISSING_CODE: self.missing_code(member.node_id),
            State.APPLY_BLOCKED: status.get("impaired"),
        }
        is_late = self.lag(member.node_id) and not any(causes.values())
        space: dict[str, Any] = status.get("space") or {}
        memory: dict[str, Any] = status.get("memory") or {}
        check: dict[str, Any] = status.get("check") or {}
        found = (
            {State.FULL: space.get("is_full"), State.STORE_FULL: memory.get("is_full")}
            | causes
            | {
                State.STUCK if status.get("stuck", 0) >= STUCK_SECONDS else State.BEHIND: is_late,
                State.UNREADABLE: check.get("findings"),
                State.CHECKING: check and not check["is_ready"] and not check["findings"] and status["leader"],
                State.DAMAGED: status.get("damage"),
                State.UNSAVED: status.get("snapshot_failure"),
                State.LOW: space.get("is_low") and not space.get("is_full"),
                State.STORE_LOW: memory.get("is_low") and not memory.get("is_full"),
                State.STORE_WAITING: memory.get("is_waiting"),
                State.SLOW: (status.get("fsync") or 0) >= SLOW_SECONDS and not causes[State.HANGS],
                State.SKEWED: abs(status.get("skew", 0)) > SKEW_SECONDS,
                State.EXPIRING: status.get("expiring"),
            }
        )
        return [state for state, is_so in found.items() if is_so]

    def _is_cut_off(self, member: Listed, status: Status) -> bool:
        """Return whether a member cannot reach the leader, or cannot reach a majority when no node leads."""
        if self.leader is not None:
            return not member.is_connected or status["leader"] != self.leader
        voters = [each for each in starmap(Listed, status["members"]) if each.role in ("voter", "incoming")]
        reached = sum(each.is_connected for each in voters)
        running = sum(bool((self.nodes.get(each.node_id) or {}).get("members")) for each in voters)
        return reached < majority(len(voters)) <= running

    def state(self, member: Listed) -> State:
        return next(iter(self.problems_of(member)), State.OK)

    def counts(self, member: Listed) -> bool:
        """Return whether a member counts toward the quorum.

        A member that can store log entries counts even if it cannot apply them.
        """
        status = self.nodes[member.node_id] or {}
        problems = self.problems_of(member)
        if State.DUPLICATE in problems:
            return member.is_connected
        has_log = status.get("last", self.committed) >= self.committed
        return has_log and not {*GONE, State.CUT_OFF, State.HANGS}.intersection(problems)

    def _applies(self, member: Listed) -> bool:
        return not {State.APPLY_BLOCKED, State.STUCK}.intersection(self.problems_of(member))

    @property
    def may_settle(self) -> bool:
        """Whether the report shows a problem that may be transient, such as an election or a short lag."""
        writing = max((status.get("writing", 0) for status in self.nodes.values() if status), default=0)
        if writing > WRITE_SECONDS / 10 or any(map(self.lag, self.members)):
            return True
        if self.leader is None:
            return self.spare >= 0
        return not {State.CUT_OFF, State.CHECKING}.isdisjoint(self.problems.values())

    @property
    def problems(self) -> dict[str, State]:
        """The most severe problem of each unhealthy member, by node id."""
        states = {node_id: self.state(member) for node_id, member in self.members.items()}
        return {node_id: state for node_id, state in states.items() if state is not State.OK}

    @property
    def voters(self) -> tuple[int, int, int]:
        """The numbers of working, total and required voters.

        Joint consensus needs a majority of both the old and new voters (MEMBERS-3), so the weaker set is used.
        """
        return min(map(self._voters_with, ("incoming", "outgoing")), key=lambda each: each[0] - each[2])

    def _voters_with(self, role: str) -> tuple[int, int, int]:
        voters = [member for member in self.listed if member.role in ("voter", role)]
        return sum(map(self.counts, voters)), len(voters), majority(len(voters))

    @property
    def spare(self) -> int:
        """The number of further voter failures that the cluster can tolerate; negative if it is unavailable.

        The cluster needs a majority, including at least one voter that can apply commands.
        """
        working, _, needed = self.voters
        voters = (member for member in self.listed if member.role in ("voter", "incoming", "outgoing"))
        return min(working - needed, sum(self.counts(each) and self._applies(each) for each in voters) - 1)

    @property
    def unavailable_reason(self) -> str | None:
        """Why the cluster cannot process commands, or None if it can."""
        if self.spare < 0:
            return "it cannot accept writes"
        if self.leader is None:
            is_silent = self.problems.get(self.known_leader or "") is State.UNREACHABLE
            if is_silent:
                return "its leader is not responding"
            return "an election is in progress"
        status = self.nodes[self.leader] or {}
        if refusing := status.get("refusing"):
            return f"it cannot accept writes, because {refusing}"
        if refusing := status.get("memory", {}).get("refusing"):
            return f"it refuses messages that add data, because {refusing}"
        leader = self.members.get(self.leader)
        if leader and State.STUCK in self.problems_of(leader):
            return "its leader is not applying commands"
        return None

    @property
    def exit_status(self) -> int:
        """The exit status of `casty status`.

        It is 0 for a healthy cluster, 1 if a member has a problem, a membership change is in progress, the
        build of an index is stuck or the archive needs attention, and 2 if the cluster rejects commands or the
        nodes belong to several clusters.
        """
        if self.unavailable_reason is not None or len(self.clusters) > 1:
            return 2
        has_stuck_build = any(index.state is BuildState.STUCK for index in self.indexes.values())
        has_archive_problem = self.archive is not None and self.archive.needs_attention
        return int(self.is_changing or bool(self.problems) or has_stuck_build or has_archive_problem)

    def can_continue_deploy(self, restarted: str) -> bool:
        """Return whether a rolling upgrade can move on from a restarted member.

        The member must be ready, any remaining problems must be due to mixed versions, and the leader must
        have finished the builds that it runs for the member's version.
        """
        if self.exit_status == 2 or self.is_changing or restarted not in self.members:
            return False
        if not {BuildState.BUILDING, BuildState.STUCK}.isdisjoint(self._builds_for(restarted)):
            return False
        problems = {problem for member in self.members.values() for problem in self.problems_of(member)}
        is_sound = problems <= {State.MISSING_CODE, State.UNREADABLE} and not any(map(self.lag, self.members))
        return is_sound and self._check(restarted).get("is_ready", True)

    def stops_deploy(self, restarted: str) -> bool:
        """Return whether a restarted member has failed its compatibility check, or its build is stuck."""
        if BuildState.STUCK in self._builds_for(restarted):
            return True
        check = self._check(restarted)
        return bool(check.get("findings")) and not check["is_ready"] and not check.get("awaits_peer")

    def _builds_for(self, restarted: str) -> set[BuildState]:
        """Return the states of a restarted member's indexes, if the leader runs the same version.

        A leader with another version is itself waiting to be replaced. It may never build the member's
        indexes, or be stuck on the very bug that the deploy fixes, so waiting for it could deadlock.
        """
        if self.leader is None:
            return set()
        if self._check(self.leader).get("app_fingerprint") != self._check(restarted).get("app_fingerprint"):
            return set()
        declared = self._indexes_of(restarted)
        return {index.state for name, index in self._indexes_of(self.leader).items() if name in declared}

    def is_ready_unchecked(self, node_id: str) -> bool:
        """Return whether a member has accepted unreadable records, and has yet to find all of them."""
        return bool(self._check(node_id).get("is_ready_unchecked"))

    def _check(self, node_id: str) -> dict[str, Any]:
        return (self.nodes.get(node_id) or {}).get("check") or {}

    def summary(self) -> dict[str, Any]:
        """Return the data that `casty status --json` prints."""
        problems = {node_id: str(state) for node_id, state in self.problems.items()}
        conclusion: dict[str, Any] = {"leader": self.leader, "spare": self.spare, "troubles": problems}
        conclusion |= {"outbox": self.outbox, "jobs": self.jobs, "paused": self.paused}
        conclusion["distributed"] = {name: each.as_json() for name, each in self.distributed.items()}
        conclusion["indexes"] = {name: each.as_json() for name, each in self.indexes.items()}
        conclusion["archive"] = self.archive and self.archive.as_json()
        if len(self.clusters) > 1:
            conclusion = dict.fromkeys(conclusion)
        return {**conclusion, "clusters": len(self.clusters), "nodes": self.nodes}


# ------------------------------------------------------------------------------------------------- the table

NUMBERS = ("TERM", "COMMIT", "APPLIED", "LAG", "SNAPSHOT")
HEADER = ("NODE", "ROLE", "STATE", *NUMBERS, "DISK", "VERSION", "ADDRESS")
BACKLOG_NUMBERS = ("WAITING", "SLOTS IN USE")
JOB_NUMBERS = {
    "WAITING": "waiting",
    "RUNNING": "running",
    "RETRYING": "paused",
    "AGE": "age",
    "ATTEMPTS": "attempts",
    "FAILED": "failures",
    "DEAD": "dead",
}
HOST_NUMBERS = ("SHARDS", "ACTORS")
INDEX_NUMBERS = ("BUILT", "ACTORS")
TOP_NUMBERS = ("MESSAGES", "SIZE")
RED = "\x1b[31m"
END = "\x1b[0m"
INDEXES = ("commit", "applied", "snapshot")
LONG = 10**12
"""Log indexes this large only occur after a restore, which derives the first index from the current time."""


def rows(report: Report) -> list[tuple[str, ...]]:
    """Return the status table: a header row, then one row per node."""
    return [HEADER, *(_row(report, node_id) for node_id in sorted([*report.members, *report.others]))]


def table(report: Report, *, is_coloured: bool) -> Iterator[str]:
    """Yield the lines of the status table, optionally showing unhealthy members in red."""
    cells = rows(report)
    for row, line in zip(cells, aligned(cells), strict=True):
        if is_coloured and row[0] in report.problems:
            yield f"{RED}{line}{END}"
        else:
            yield line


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
    commit, applied, snapshot = (_index(report, status.get(name)) for name in INDEXES)
    shown = (
        _number(status.get("term")),
        commit,
        applied,
        "all" if (lag or 0) >= LONG else _number(lag),
        snapshot,
    )
    disk = "yes" if status["disk"] else "memory"
    space = status.get("space")
    if space:
        disk = f"{1 - space['free'] / space['total']:.0%}"
    if node_id == report.leader:
        role = "leader"
    return node_id, role, state, *shown, disk, status.get("version", "-"), status["address"]


def _number(number: int | None) -> str:
    return f"{number:,}" if number is not None else "-"


def _index(report: Report, index: int | None) -> str:
    """Format a log index, omitting leading digits that all the very large indexes in the table share."""
    indexes = (status.get(name, 0) for status in report.nodes.values() if status for name in INDEXES)
    starts = {each // 10**9 for each in indexes if each >= LONG}
    if index is None or index < LONG or len(starts) > 1:
        return _number(index)
    return f"…{index % 10**9:011,}"


def aligned(cells: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table with aligned columns. The first row is the header."""
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        yield "  ".join(
            cell.rjust(width)
            if name in (*NUMBERS, *JOB_NUMBERS, *BACKLOG_NUMBERS, *HOST_NUMBERS, *INDEX_NUMBERS, *TOP_NUMBERS)
            else cell.ljust(width)
            for name, cell, width in zip(cells[0], row, widths, strict=True)
        ).rstrip()


def job_rows(classes: Mapping[str, Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """Return the jobs table: a header row, then one row per job class."""

    def cell(statistics: Mapping[str, Any], key: str) -> str:
        if key != "age":
            return _number(statistics[key])
        if statistics["waiting"] + statistics["running"] + statistics["paused"]:
            return duration(statistics[key])
        return "-"

    lines = [(name, *(cell(of, key) for key in JOB_NUMBERS.values())) for name, of in classes.items()]
    return [("CLASS", *JOB_NUMBERS), *lines]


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
    """Return the table of the archive: a header row, then one row if there is an archive."""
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
    """Return the table of a job class's largest backlogs: a header row, then one row per key."""
    lines = [(printable(each["key"]), _number(each["waiting"]), _number(each["slots"])) for each in backlogs]
    return [("KEY", *BACKLOG_NUMBERS), *lines]


def top_rows(top: Mapping[str, Any]) -> dict[str, list[tuple[str, ...]]]:
    """Return the tables of the "busiest" and "largest" replicated actors, each with a header row."""
    busiest = [(printable(address), _number(count)) for address, count in top["busiest"]]
    largest = [(printable(address), in_units(size)) for address, size in top["largest"]]
    return {"busiest": [("ACTOR", "MESSAGES"), *busiest], "largest": [("ACTOR", "SIZE"), *largest]}


# ------------------------------------------------------------------------------------------------- diagnosis


def conclusions(report: Report, options: str) -> Iterator[str]:
    """Yield the diagnosis and remedies as paragraphs. `options` is appended to each suggested command."""
    if not report.members:
        # A node on which Raft has stopped has no outlook.
        statuses = [status for status in report.nodes.values() if status]
        reasons: list[str | None] = [status["outlook"] or status["failure"] for status in statuses]
        diagnoses = dict.fromkeys(reason for reason in reasons if reason)
        yield from (_sentence(diagnosis) for diagnosis in diagnoses or ["no node answers"])
        return
    if report.is_changing:
        yield "A membership change is in progress."
    working, total, needed = report.voters
    conclusion = report.unavailable_reason or f"{report.spare or 'none'} may fail"
    yield f"The cluster has {working} of {total} voters and needs {needed}: {conclusion}."
    others = iter(report.others)
    for node_id, member in report.members.items():
        for state in report.problems_of(member):
            advice = _describe_problem(report, node_id, state) or _advice(
                report, node_id, state, others, options
            )
            yield f"\n{node_id} {state}. {advice}"
    if archive := report.archive:
        yield from (f"\n{text}" for text in _archive_warnings(archive, report.leader))
    yield from (f"\n{note}" for note in _notes(report))
    yield from (f"\n{note}" for note in _unmet_format_notes(report))
    yield from (f"\n{note}" for note in _format_notes(report, options))
    yield from (f"\n{text}" for text in pause_warnings(report.paused, options))
    outbox = report.outbox
    if outbox is not None and outbox["needs_attention"]:
        yield f"\n{outbox_summary(outbox)} It needs attention:\n  casty actors outbox{options}"
    elif outbox is not None and outbox["waiting"]:
        yield f"\n{outbox_summary(outbox)}"
    for name, statistics in report.jobs.items():
        if findings := " ".join(job_warnings(name, statistics)):
            yield f"\n{findings}\n  casty actors jobs {shlex.quote(name)}{options}"
    yield from (f"\n{text}" for text in _index_warnings(report.indexes, options))
    yield from (f"\n{text}" for text in _unhosted_warnings(report))
    if report.spare >= 0:
        for node_id in others:
            yield f"\n{node_id} is not a member. Stop it, or add it:\n  casty members add {node_id}{options}"
        return
    states = [report.state(member) for member in report.listed if member.role not in ("learner", "newcomer")]
    if states.count(State.UNREACHABLE) >= needed:
        yield "\nIf those nodes are running, check the network: they may be accepting commands in a partition."
    if sum(state not in GONE for state in states) < needed:
        yield "\nIf a majority of the disks is permanently lost, see: casty recover --help"


def _notes(report: Report) -> Iterator[str]:
    """Yield informational notes that require no action."""
    for node_id, via in report.relays.items():
        status = report.nodes.get(node_id)
        if status:
            yield f"This command cannot reach {node_id} at {status['address']}, so {via} relayed its status."
    for node_id in report.members:
        check: dict[str, Any] = (report.nodes.get(node_id) or {}).get("check") or {}
        if check and check["is_ready"] and not check["is_done"]:
            yield f"{node_id} is checking the store in the background. {_check_progress(check)}"
    ahead = max(status.get("log_ahead", 0) for status in report.nodes.values() if status)
    if ahead > SKEW_SECONDS:
        yield f"The cluster's time is {ahead:,.0f} s ahead of the clocks. It runs slower until they catch up."


def _unmet_format_notes(report: Report) -> Iterator[str]:
    """Describe each feature that a node uses and that the active store format does not allow."""
    unmet: dict[str, int] = {}
    for status in report.nodes.values():
        unmet |= (status or {}).get("needs_format", {})
    for feature, number in sorted(unmet.items()):
        yield f"{store_formats.advice(feature, number)}."


def _active_format(report: Report) -> int:
    """Return the highest store format that a member reports as active."""
    statuses = [report.nodes[node_id] or {} for node_id in report.members]
    return max(int(status.get("format", store_formats.INITIAL)) for status in statuses)


def _format_notes(report: Report, options: str) -> Iterator[str]:
    """Describe the active store format and those of each member, if any member supports a newer one."""
    statuses = {node_id: report.nodes[node_id] or {} for node_id in report.members}
    active = _active_format(report)
    supported: dict[str, list[int]] = {node_id: each.get("formats", []) for node_id, each in statuses.items()}
    newest = max(chain([active], *supported.values()))
    if newest == active:
        return
    members = (f"{node_id}: {store_formats.describe(each) or 'unknown'}" for node_id, each in supported.items())
    yield f"Store format {active} is active. The members support these formats: {'; '.join(members)}."
    if all(newest in each for each in supported.values()):
        yield f"Once you no longer need to roll back, run:\n  casty activate-format {newest}{options}"


def archive_summary(archive: ArchiveReport) -> str:
    """Describe in one line how far the archive is behind. `conclusions` describes its problems."""
    if archive.age is None:
        return "Archive: no leader is writing it."
    if archive.chain is None:
        return f"Archive: no complete chain after {duration(archive.age)}."
    return f"Archive: {duration(archive.age)} behind."


def _archive_warnings(archive: ArchiveReport, leader: str | None) -> Iterator[str]:
    """Describe each problem with the archive, and what to do about it."""
    if leader in archive.errors:
        yield (
            f"The archive is failing. {leader} reports: {printable(archive.errors[leader])}\n"
            "  Writes continue, and archiving resumes by itself once you have fixed the cause."
        )
    elif archive.is_behind:
        yield f"The archive is falling behind. Check the connection from {leader} to it, and the node's log."
    for node_id, error in archive.errors.items():
        if node_id != leader:
            yield f"{node_id} could not archive if it became the leader. It reports: {printable(error)}"
    if archive.unconfigured:
        if leader in archive.unconfigured:
            effect = f"Nothing is being archived, because {leader} is the leader"
        else:
            effect = "Only the leader writes to it"
        names = ", ".join(archive.unconfigured)
        yield f"Only some members have an archive. {effect}. Set the same --archive on {names}."
    if archive.is_fork:
        yield (
            "This cluster has found another history with its id in the archive, so a restore needs --chain. "
            "Check that no copy of a data directory is still running with the same archive."
        )


def pause_warnings(paused: Mapping[str, str], options: str) -> Iterator[str]:
    """Describe each paused actor type and the command that resumes it."""
    for name, cause in paused.items():
        if name:
            what = f"Actors of type {name!r} are"
        else:
            what = "All replicated actors are"
        why = ""
        if cause == BY_RESTORE:
            why = ", because the cluster was restored from a backup"
        if name:
            command = f"casty actors resume {shlex.quote(name)}"
        else:
            command = "casty actors resume"
        effect = "Their timers, outgoing messages and jobs wait until you run"
        yield f"{what} paused{why}. {effect}:\n  {command}{options}"


def _index_warnings(indexes: Mapping[str, IndexReport], options: str) -> Iterator[str]:
    """Describe each index that is stuck or that the leader lacks, and what to do about it."""
    for name, index in indexes.items():
        if index.state is BuildState.NEEDS_LEADER:
            yield (
                f"The leader's version does not declare the index {printable(name)}. Its build starts once a "
                "member that declares it becomes the leader."
            )
        elif index.state is BuildState.STUCK:
            yield _stuck_build(name, index, options)


def _stuck_build(name: str, index: IndexReport, options: str) -> str:
    stuck = f"The build of the index {printable(name)} is stuck"
    if index.actor == HIDDEN:
        return f"{stuck}. Run `casty status` to see the actor and the remedy."
    actor = printable(index.actor)
    return (
        f"{stuck} at {actor}: {printable(index.reason)}. The build then continues by itself. To see the actor:"
        f"\n  casty actors show {shlex.quote(actor)}{options}"
    )


def _unhosted_warnings(report: Report) -> Iterator[str]:
    """Describe each distributed actor type that lacks hosts, unless the store format is the reason."""
    if _active_format(report) < store_formats.DISTRIBUTED_ACTORS:
        return
    for name, each in report.distributed.items():
        if each.unhosted:
            yield (
                f"Distributed actors of type {name!r} have no host for {each.unhosted} of {SHARDS} shards, so "
                "calls to them wait or fail. Start a node that distributes the type, or check the log of one "
                "that does."
            )


def outbox_summary(outbox: Mapping[str, Any]) -> str:
    """Describe the outbox: its size, its oldest message and timer, and its dead letters."""
    if outbox["age"]:
        age = f" (the oldest for {outbox['age']:,.0f} s)"
    else:
        age = ""
    waiting = counted(outbox["waiting"], "waiting message")
    dead = counted(outbox["dead"], "dead letter")
    overdue = outbox.get("overdue", 0)
    if overdue >= 1:
        timer = f" A timer is {duration(overdue)} overdue."
    else:
        timer = ""
    return f"The outbox has {waiting}{age} and {dead}.{timer}"


def job_warnings(name: str, statistics: Mapping[str, Any]) -> Iterator[str]:
    """Yield warnings about a job class. A backlog that workers are processing is not a problem."""
    if statistics["unattended"] >= UNATTENDED_SECONDS:
        waiting = counted(statistics["waiting"], "waiting job")
        time = duration(statistics["unattended"])
        yield f"{name} has {waiting}, and no worker has taken one for {time}. Start a worker."
    if statistics["failing"] >= FAILING_SECONDS:
        yield f"A job of {name} is still failing after {duration(statistics['failing'])}."
    if statistics["dead"]:
        yield f"{name} has {counted(statistics['dead'], 'failed job')} in the dead-letter queue."


def duration(seconds: float) -> str:
    """Format a duration, rounded down, such as "90 s", "5 min" or "3 d"."""
    for unit, size in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size:,.0f} {unit}"
    return f"{int(seconds)} s"


def counted(number: int, thing: str) -> str:
    """Format a count with its noun, such as "1 row" or "2 rows"."""
    return f"{number:,} {thing}{'' if number == 1 else 's'}"


def several_clusters(report: Report) -> str | None:
    """Describe how the nodes are split among clusters, or return None if they all belong to one."""
    if len(report.clusters) < 2:
        return None
    lines = [f"The nodes belong to {len(report.clusters)} clusters of the same name:"]
    for cluster_id, answers in report.clusters.items():
        nodes = ", ".join(f"{status['node']} ({status['address']})" for status in answers)
        commit = max(status["commit"] for status in answers)
        if any(status["role"] == "leader" for status in answers):
            leads = "has a leader"
        else:
            leads = "has no leader"
        lines.append(f"  {cluster_id.hex()[:8]} {leads}, and is at entry {commit:,}: {nodes}")
    advice = "Check the seeds. After a recovery, stop the nodes that still have their old directories."
    return "\n".join([*lines, advice])


def _sentence(diagnosis: str) -> str:
    """Format a node's diagnosis as a sentence, followed by one reason per line."""
    first, *reasons = diagnosis.split("; ")
    return "\n  ".join([f"{first[0].upper()}{first[1:]}.", *reasons])


def _describe_problem(report: Report, node_id: str, state: State) -> str | None:
    """Describe a running member's problem and its remedy. Return None for the states that `_advice` covers."""
    status = report.nodes[node_id] or {}
    lag = report.lag(node_id)
    match state:
        case State.BEHIND:
            if lag < LONG:
                return f"Its lag is {lag:,}. Wait until that is 0."
            return "Wait until its lag is 0."
        case State.CUT_OFF:
            return _sentence(status.get("stale") or status["outlook"] or "it has no connection with the leader")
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
            return f"{_sentence(status['impaired'])} It stores the log, but cannot take snapshots."
        case State.STUCK:
            return (
                f"It has applied nothing for {status['stuck']:,.0f} s. Check what its apply callback waits for."
            )
        case State.CHECKING:
            return _check_progress(status["check"])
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


def _check_progress(check: Mapping[str, Any]) -> str:
    progress = f"It is {check.get('percent', 0)}% done, and has decoded {check['read']:,} records."
    if check.get("is_ready_unchecked") and not check["findings"]:
        return f"{progress}\n  {_UNCHECKED}"
    if check["is_ready"]:
        return progress
    return f"{progress} It is not ready until this pass has finished."


def _unreadable(check: Mapping[str, Any]) -> str:
    """List the records that a member cannot read, followed by the remedy."""
    lines = [
        "Its application version cannot read:",
        *(printable(describe_unreadable(each)) for each in check["findings"]),
    ]
    lines.append("Start a version that reads them, or repair or delete them with `casty actors`.")
    if check.get("is_ready_unchecked"):
        lines.append(_UNCHECKED)
    elif check.get("awaits_peer"):
        lines.append("It is not ready yet: another member is still checking whether it can read them.")
    elif not check["is_ready"]:
        lines.append(
            "It is not ready, so stop the deploy. For an urgent rollback, give it --accept-unreadable."
        )
    return "\n  ".join(lines)


def _advice(report: Report, node_id: str, state: State, others: Iterator[str], options: str) -> str:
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

"""`Report`: the state of a cluster as its nodes describe it, what follows from it, and what to do. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import starmap
from typing import Any, NamedTuple

from casty.raft.quorum import majority

type Status = dict[str, Any]
"""The answer of one node (`casty.cluster.services.admin.status`)."""


class State(StrEnum):
    """The state of a member, as an operator sees it."""

    OK = "ok"
    BEHIND = "is catching up"
    CUT_OFF = "is cut off"
    AWAY = "does not answer"
    FAILED = "has failed"
    LOST = "lost its data"
    TWICE = "runs twice"
    DIFFERS = "has another state"


class Listed(NamedTuple):
    """A server that the configuration in force names."""

    node_id: str
    role: str
    store: bytes
    address: str | None
    is_connected: bool


@dataclass(frozen=True, slots=True)
class Report:
    """The cluster at one moment."""

    nodes: dict[str, Status | None]
    """The answer of each node; None for a member that does not answer."""
    committed: int = 0
    """The log index up to which every member should have applied the log by now."""

    @property
    def clusters(self) -> dict[bytes, list[Status]]:
        """The answers by cluster id. If there are several ids, the rest of this report means nothing."""
        clusters: dict[bytes, list[Status]] = {}
        for status in self.nodes.values():
            if status is not None and status.get("cluster_id"):
                clusters.setdefault(status["cluster_id"], []).append(status)
        return clusters

    @property
    def newest(self) -> Status | None:
        """The answer of the leader, or else of the node that knows most; None if no node has a log."""
        views = [status for status in self.nodes.values() if status and status["members"]]
        ranks = [(view.get("term", 0), view["role"] == "leader", view["leader"] is not None) for view in views]
        return views[ranks.index(max(ranks))] if views else None

    @property
    def known_leader(self) -> str | None:
        """The node that leads, as the others say. It may not answer, or be one without `$cluster`."""
        return self.newest["leader"] if self.newest is not None else None

    @property
    def leader(self) -> str | None:
        """The node that leads; None if it does not answer."""
        return self.known_leader if self.nodes.get(self.known_leader or "") is not None else None

    @property
    def listed(self) -> tuple[Listed, ...]:
        """All servers of the configuration. During a change, one node id may have an old and a new server."""
        return tuple(starmap(Listed, self.newest["members"])) if self.newest is not None else ()

    @property
    def members(self) -> dict[str, Listed]:
        """The members by node id, without those that another server with their id replaces."""
        members: dict[str, Listed] = {}
        for member in self.listed:  # the voters come first
            members.setdefault(member.node_id, member)
        return members

    @property
    def others(self) -> list[str]:
        """The nodes that answer, and are no members."""
        return [node_id for node_id, status in self.nodes.items() if status and node_id not in self.members]

    @property
    def is_changing(self) -> bool:
        return any(member.role in ("newcomer", "incoming", "outgoing") for member in self.listed)

    def lag(self, node_id: str) -> int:
        """How many committed entries the node has not applied."""
        status = self.nodes[node_id] or {}
        return max(0, self.committed - status.get("applied", self.committed))

    def state(self, member: Listed) -> State:
        status = self.nodes[member.node_id]
        if status is None:
            return State.AWAY
        if status["failure"] is not None:
            return State.FAILED
        if status["store"] != member.store:
            return State.TWICE if member.is_connected else State.LOST
        if status.get("difference"):
            return State.DIFFERS
        if self.leader is not None and not member.is_connected:
            return State.CUT_OFF
        return State.BEHIND if self.lag(member.node_id) else State.OK

    @property
    def troubles(self) -> dict[str, State]:
        """The members that do not work."""
        states = {node_id: self.state(member) for node_id, member in self.members.items()}
        return {node_id: state for node_id, state in states.items() if state is not State.OK}

    @property
    def voters(self) -> tuple[int, int, int]:
        """How many voters work, how many there are, and how many are needed.

        A joint change needs a majority of the new and of the old voters (MEMBERS-3), so the weaker list counts.
        """
        return min(map(self._voters_with, ("incoming", "outgoing")), key=lambda each: each[0] - each[2])

    def _voters_with(self, role: str) -> tuple[int, int, int]:
        states = [self.state(member) for member in self.listed if member.role in ("voter", role)]
        return states.count(State.OK), len(states), majority(len(states))

    @property
    def spare(self) -> int:
        """How many more voters may fail; negative if too many have failed already."""
        working, _, needed = self.voters
        return working - needed

    @property
    def exit_status(self) -> int:
        """0 if all is well, 1 if a member does not work or is being changed, 2 if the cluster accepts no
        commands, or if there are several."""
        if self.leader is None or self.spare < 0 or len(self.clusters) > 1:
            return 2
        return int(self.is_changing or bool(self.troubles))

    def summary(self) -> dict[str, Any]:
        """What `casty status --json` prints."""
        troubles = {node_id: str(state) for node_id, state in self.troubles.items()}
        conclusion = {"leader": self.leader, "spare": self.spare, "troubles": troubles}
        if len(self.clusters) > 1:
            conclusion = dict.fromkeys(conclusion)
        return {**conclusion, "clusters": len(self.clusters), "nodes": self.nodes}


# ------------------------------------------------------------------------------------------------- the table

NUMBERS = ("TERM", "COMMIT", "APPLIED", "LAG", "SNAPSHOT")
HEADER = ("NODE", "ROLE", "STATE", *NUMBERS, "DISK", "ADDRESS")
RED, END = "\x1b[31m", "\x1b[0m"


def table(report: Report, *, is_coloured: bool) -> Iterator[str]:
    """A line for each node. Those of members that do not work are red."""
    rows = [HEADER, *(_row(report, node_id) for node_id in sorted([*report.members, *report.others]))]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        line = _aligned(row, widths)
        yield f"{RED}{line}{END}" if is_coloured and row[0] in report.troubles else line


def _row(report: Report, node_id: str) -> tuple[str, ...]:
    status, member = report.nodes[node_id], report.members.get(node_id)
    role, state, lag = "no member" if report.members else "-", "-", None
    if member is not None:
        role, state, lag = member.role, str(report.state(member)), report.lag(node_id)
        if status is None:
            return node_id, role, state, *["-"] * (len(NUMBERS) + 1), member.address or "-"
    assert status is not None, "only members are known without an answer"
    numbers = [*(status.get(name) for name in ("term", "commit", "applied")), lag, status.get("snapshot")]
    shown = (f"{number:,}" if number is not None else "-" for number in numbers)
    disk = "yes" if status["disk"] else "memory"
    return node_id, "leader" if node_id == report.leader else role, state, *shown, disk, status["address"]


def _aligned(row: Sequence[str], widths: Sequence[int]) -> str:
    cells = zip(HEADER, row, widths, strict=True)
    return "  ".join(
        cell.rjust(width) if name in NUMBERS else cell.ljust(width) for name, cell, width in cells
    ).rstrip()


# --------------------------------------------------------------------------------------------- what it means


def conclusions(report: Report, options: str) -> Iterator[str]:
    """Whether the cluster works, and what to do. `options` complete the commands that this proposes."""
    if not report.members:
        diagnoses = dict.fromkeys(status["outlook"] for status in report.nodes.values() if status)
        yield from (_sentence(diagnosis) for diagnosis in diagnoses or ["no node answers"])
        return
    if report.is_changing:
        yield "The members are being changed."
    working, total, needed = report.voters
    if report.spare < 0:
        conclusion = "it accepts no commands"
    elif report.leader is None:
        conclusion = "they are electing a leader"
    else:
        conclusion = f"{report.spare or 'none'} may fail"
    yield f"The cluster has {working} of {total} voters and needs {needed}: {conclusion}."
    others = iter(report.others)
    for node_id, state in report.troubles.items():
        yield f"\n{node_id} {state}. {_advice(report, node_id, state, others, options)}"
    if report.spare < 0:
        yield "\nIf a majority of the disks is lost for good: casty recover --help"
        return
    for node_id in others:
        yield f"\n{node_id} is no member. Stop it, or add it:\n  casty members add {node_id}{options}"


def several_clusters(report: Report) -> str | None:
    """Which nodes belong to which cluster, and what to do; None if they all belong to one."""
    if len(report.clusters) < 2:
        return None
    lines = [f"The nodes belong to {len(report.clusters)} clusters of the same name:"]
    for cluster_id, answers in report.clusters.items():
        nodes = ", ".join(f"{status['node']} ({status['address']})" for status in answers)
        commit = max(status["commit"] for status in answers)
        leads = "has a leader" if any(status["role"] == "leader" for status in answers) else "has no leader"
        lines.append(f"  {cluster_id.hex()[:8]} {leads}, and is at entry {commit:,}: {nodes}")
    advice = "Check the seeds. After a recovery, stop the nodes that still have their old directories."
    return "\n".join([*lines, advice])


def _sentence(diagnosis: str) -> str:
    """The diagnosis of a node, with each reason on a line of its own."""
    first, *reasons = diagnosis.split("; ")
    return "\n  ".join([f"{first[0].upper()}{first[1:]}.", *reasons])


def _advice(report: Report, node_id: str, state: State, others: Iterator[str], options: str) -> str:
    """What to do about a member that does not work. One of the `others` may take its place."""
    status, replace = report.nodes[node_id] or {}, f"casty members replace {node_id}"
    why = f"{status['failure']}. " if state is State.FAILED else ""
    match state:
        case State.BEHIND:
            return f"Its lag is {report.lag(node_id):,}. Wait until that is 0."
        case State.CUT_OFF:
            return _sentence(status.get("stale") or status["outlook"] or "it has no connection with the leader")
        case State.TWICE:
            return f"The member is at {report.members[node_id].address}. Stop the one at {status['address']}."
        case State.DIFFERS:
            how = "Find the cause first. Then start the wrong one of the two again with an empty directory."
            return f"{_sentence(status['difference'])} {how}"
        case State.LOST if status["replaces"]:
            return "It gets everything from the others, and soon its vote."
        case State.LOST if report.spare >= 0:
            return f"It gets everything from the others. Give it its vote back:\n  {replace}{options}"
        case State.LOST:
            return "It can get everything from the others if they elect a leader again."
        case _ if report.spare < 0:
            return f"{why}Start it again."
        case _:
            new = next(others, None)
            how = f"{why}Start it again, or put {new or 'a new node'} in its place"
            return f"{how}:\n  {replace} {new or 'NEW'}{options}"

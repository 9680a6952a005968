"""Converts a trace into the rows of a message diagram.

Roles and terms are inferred from messages. A node that requests votes is a candidate, a node that sends
AppendEntries is the leader of its term, and a node that responds is a follower. A commit is shown when the
leader announces it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from conformance.strings import counted
from conformance.trace.labels import UPKEEP, Tone, caption
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.trace.timeline_rows import Arrow, Band, NodeEvent, Note, Role, Row, Timeline, nodes_of
from conformance.wire.describe import summary
from conformance.wire.message import Message, decode
from conformance.wire.problem import PayloadError

QUIET_MIN: Final = 3
"""The minimum number of consecutive routine messages, such as heartbeats, that are merged into one row."""


def build_timeline(
    records: Iterable[Record],
    *,
    since: float | None = None,
    until: float | None = None,
    everything: bool = False,
    is_asked: Callable[[Sent], bool] | None = None,
    offending: Record | None = None,
    rows_max: int = 2000,
) -> Timeline:
    """Convert trace records into the rows of a message diagram.

    Records that are filtered out still count when the roles of nodes are inferred.

    Args:
        records: The trace, in order.
        since: The start of the period to show, in seconds since the trace began.
        until: The end of that period.
        everything: Whether to give every message its own row. By default, consecutive heartbeats and peer lists
            share a row, and pings are omitted.
        is_asked: A predicate that selects the frames to show. By default, all are shown.
        offending: The record that shows a failure. Its arrow is marked, lists its fields, and is never merged.
        rows_max: The maximum number of rows. Later rows are only counted.
    """
    builder = _TimelineBuilder(is_asked, offending)
    rows: list[Row] = []
    roles: dict[str, Role] = {}
    left_out = 0
    items = _rows_between(builder.rows(records), since, until, roles)
    for row in _with_bands(items, everything=everything):
        if len(rows) < rows_max:
            rows.append(row)
        else:
            left_out += 1
    shown = {node for row in rows for node in nodes_of(row)} | roles.keys()
    members = sorted(node for node in shown if node in builder.members or not builder.members)
    return Timeline(rows, members + sorted(shown.difference(members)), left_out, roles)


def _rows_between(
    items: Iterable[_Item], since: float | None, until: float | None, roles: dict[str, Role]
) -> Iterator[_Item]:
    """Yield the diagram rows whose time is between `since` and `until`, inclusive. None means no bound.

    Rows before `since` are skipped, but update `roles`, which ends up with the Raft role that each node had
    at the start of the diagram.
    """
    for item in items:
        if until is not None and item.row.time > until:
            return
        if since is not None and item.row.time < since:
            roles |= item.row.roles
        else:
            yield item


@dataclass(slots=True)
class _Item:
    """One row of a sequence diagram, with the information that decides whether it is drawn separately.

    Repetitive messages, such as heartbeats, are later collapsed into one row that counts them by label.
    `routine` is that label, or empty for an event that always gets its own row.
    """

    row: Row
    routine: str = ""
    hidden: bool = False
    """Whether the row was filtered out. Its role changes still apply."""


@dataclass(slots=True)
class _Node:
    role: Role = "absent"
    term: int = 0
    connections: int = 0


class _TimelineBuilder:
    """A converter from records to diagram rows, which tracks each node's role and term."""

    def __init__(self, is_asked: Callable[[Sent], bool] | None, offending: Record | None) -> None:
        self._is_asked = is_asked
        self._offending = offending
        self.nodes: dict[str, _Node] = {}
        self.members: set[str] = set()
        self._commits: dict[tuple[str, int], int] = {}
        self._matches: dict[tuple[str, str, int], int] = {}
        self._leads: set[tuple[str, int]] = set()
        self._ends: dict[int, tuple[str | None, str]] = {}
        self._is_marked = False

    def rows(self, records: Iterable[Record]) -> Iterator[_Item]:
        for record in records:
            match record:
                case Sent():
                    yield from self._sent(record)
                case Raw(time, _, source, target, data, problem):
                    text = f"{len(data):,} bytes that are not a frame"
                    ends = self._known(source), self._known(target)
                    arrow = Arrow(time, source=ends[0], target=ends[1], text=text, tone="error", about=problem)
                    arrow.is_offending = record is self._offending
                    yield _Item(arrow)
                case Marked():
                    yield from self._marked(record)
                case Opened(_, connection, dialler, listener, _):
                    self._ends[connection] = dialler, listener
                    for node in (dialler, listener):
                        if node in self.nodes:
                            self.nodes[node].connections += 1
                case Closed():
                    yield from self._closed(record)

    def _sent(self, record: Sent) -> Iterator[_Item]:
        source = self._known(record.source)
        target = self._known(record.target)
        arrow = Arrow(record.time, source=source, target=target, fate=record.fate)
        arrow.is_offending = record is self._offending
        hidden = self._is_asked is not None and not self._is_asked(record)
        try:
            message = decode(record.frame)
        except PayloadError as error:
            arrow.text = f"{record.frame.kind} ✗ {error.code}"
            arrow.tone = "error"
            arrow.about = str(error)
            yield _Item(arrow, hidden=hidden)
            return
        arrow.text, arrow.tone = caption(message)
        if arrow.is_offending:  # A caption omits most fields, and any of them may be the wrong one.
            arrow.text = f"{source} → {target} {summary(message)}"
        about = [f"{record.time:.6f} s  {source} → {target}", summary(message), f"{record.frame.size:,} bytes"]
        arrow.about = "\n".join(
            [*about, *([f"{record.fate} {record.detail}"] if record.fate != "passed" else [])]
        )
        routine = self._routine_category(message, source, target)
        if target != "?" and message.kind in ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ"):
            self._follow(arrow, target, message["term"])
        row = self._update_sender(arrow, message, source)
        if row is not None:
            yield _Item(row)
        is_notable = arrow.is_offending or arrow.badges or arrow.roles or record.fate != "passed"
        yield _Item(arrow, "" if is_notable else routine, hidden)

    def _known(self, node: str | None) -> str:
        name = node or "?"
        if name not in self.nodes:
            self.nodes[name] = _Node()
        return name

    def _routine_category(self, message: Message, source: str, target: str) -> str:
        """Return the category of a routine message, such as "heartbeat", or "" for other messages."""
        match message.kind:
            case "HEARTBEAT":
                return "heartbeat"
            case "APPEND_ENTRIES_REQ" if not message["entries"]:
                return "heartbeat"
            case "APPEND_ENTRIES_RES" if message["success"]:
                key = (source, target, message["term"])
                before = self._matches.get(key, -1)
                self._matches[key] = message["match_index"]
                return "answer" if before >= message["match_index"] else ""
            case "INSTALL_SNAPSHOT_REQ" if message["offset"] and not message["done"]:
                return "chunk"
            case "INSTALL_SNAPSHOT_RES" if not message["installed"]:
                return "answer"
            case kind:
                return UPKEEP.get(kind, "")

    def _update_sender(self, arrow: Arrow, message: Message, source: str) -> NodeEvent | None:
        """Update the sender's role, term and commit index from a message, and show the changes on its arrow.

        Returns:
            An extra row if the message reveals a new leader, and None otherwise.
        """
        kind = message.kind
        term = message.get("term")
        if not self._is_marked and self.nodes[source].role == "down":
            self._set_role(arrow, source, "absent")  # It has restarted, but its role is not known yet.
        if kind == "PEER_LIST.hello" and message.get("member") is not False:
            self.members.add(source)
        if term is None or source == "?":
            return None
        self.members.add(source)
        node = self.nodes[source]
        row = None
        if term > node.term:
            node.term = term
            arrow.badges[source] = f"term {term}"
        if kind in ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ"):
            if (source, term) not in self._leads:
                self._leads.add((source, term))
                row = NodeEvent(
                    arrow.time, {source: "leader"}, node=source, text=f"leader of term {term}", tone="lead"
                )
                arrow.badges.pop(source, None)
                node.role = "leader"
            commit = message.get("leader_commit", 0)
            if commit > self._commits.get((source, term), 0):
                self._commits[source, term] = commit
                arrow.badges[source] = f"commit {commit}"
        self._set_role(arrow, source, _ROLES.get(kind, "follower"))
        return row

    def _follow(self, arrow: Arrow, node: str, term: int) -> None:
        """Show a candidate as a follower once it hears from a leader of its own or a later term (VOTE-7)."""
        if self.nodes[node].role in ("prevote", "candidate") and term >= self.nodes[node].term:
            self._set_role(arrow, node, "follower")

    def _set_role(self, row: Row, node: str, role: Role) -> None:
        if self.nodes[node].role != role and not (role == "follower" and self.nodes[node].role == "leader"):
            row.roles[node] = role
            self.nodes[node].role = role

    def _marked(self, record: Marked) -> Iterator[_Item]:
        node = record.node
        event = record.event
        self._is_marked |= event in _MARKS
        if event == "scripted" and node is not None:
            self._known(node)
            return
        if node is None:
            tone: Tone = "fault" if event in ("fault", "reset", "cut") else "note"
            yield _Item(Note(record.time, text=f"{event}: {record.text}" if record.text else event, tone=tone))
            return
        node = self._known(node)
        self.members.add(node)
        text, role, tone = _MARKS.get(event, (event, None, "note"))
        row = NodeEvent(record.time, node=node, text=text, tone=tone)
        if role is not None:
            row.roles[node] = role
            self.nodes[node].role = role
        if event not in _MARKS and record.text:
            row.text = f"{event}: {record.text}"
        if event != "ready":  # The node's next message makes that obvious.
            yield _Item(row, "refused connection" if event == "refused" else "")

    def _closed(self, record: Closed) -> Iterator[_Item]:
        """Show a node as down when it closes its last connection, unless the trace records starts and exits."""
        ends = self._ends.pop(record.connection, (None, ""))
        for end in ends:
            if end in self.nodes:
                self.nodes[end].connections -= 1
        source = record.source
        if self._is_marked or source not in self.nodes or self.nodes[source].connections > 0:
            return
        if self.nodes[source].role not in ("absent", "down"):
            self.nodes[source].role = "down"
            text = "closed all its connections"
            yield _Item(NodeEvent(record.time, {source: "down"}, node=source, text=text, tone="fault"))


_ROLES: Final[dict[str, Role]] = {
    "VOTE_REQUEST": "candidate",
    "PRE_VOTE_REQUEST": "prevote",
    "APPEND_ENTRIES_REQ": "leader",
    "INSTALL_SNAPSHOT_REQ": "leader",
    "TIMEOUT_NOW": "leader",
}
"""The role that a message implies for its sender, by message kind. Other Raft messages imply a follower."""

_MARKS: Final[dict[str, tuple[str, Role | None, Tone]]] = {
    "start": ("started", "follower", "note"),
    "ready": ("ready", "follower", "note"),
    "kill": ("killed", "down", "fault"),
    "exit": ("exited", "down", "fault"),
    "pause": ("paused", "paused", "fault"),
    "resume": ("resumed", "follower", "note"),
}


_ALWAYS_MERGED: Final = frozenset(("hello", "peer list", "refused connection"))
"""The categories of messages that are merged into a summary row even if there are fewer than `QUIET_MIN`."""


def _with_bands(items: Iterable[_Item], *, everything: bool) -> Iterator[Row]:
    """Yield the diagram's rows. Unless `everything` is set, merge routine messages and omit pings."""
    run: list[_Item] = []
    unseen: dict[str, Role] = {}
    for item in items:
        if item.hidden:
            unseen |= item.row.roles
            continue
        if item.routine and not everything:
            if item.routine != "ping":
                run.append(item)
            continue
        yield from _band(run)
        run = []
        item.row.roles = unseen | item.row.roles
        unseen = {}
        yield item.row
    yield from _band(run)


def _band(run: list[_Item]) -> Iterator[Row]:
    if len(run) < QUIET_MIN and not any(item.routine in _ALWAYS_MERGED for item in run):
        yield from (item.row for item in run)
        return
    kinds = Counter(item.routine for item in run)
    answers = kinds.pop("answer", 0)
    requests = ", ".join(counted(count, kind) for kind, count in kinds.most_common())
    text = " and ".join(filter(None, [requests, counted(answers, "answer") if answers else ""]))
    groups = tuple(dict.fromkeys(tuple(nodes_of(item.row)) for item in run))
    yield Band(run[0].row.time, end=run[-1].row.time, text=text, groups=groups)

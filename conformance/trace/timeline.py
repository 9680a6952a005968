"""Builds the timeline of a trace, which a picture shows: messages as arrows, and the changes that they imply.

Messages imply roles and terms: a node that asks for votes is a candidate, a node that sends AppendEntries leads
its term, and a node that answers follows. A commit appears when the leader announces it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from conformance.trace.labels import Tone, caption
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.trace.timeline_rows import Arrow, Band, NodeEvent, Note, Role, Row, Timeline, nodes_of
from conformance.wire.describe import summary
from conformance.wire.message import Message, decode
from conformance.wire.problem import PayloadError

QUIET_MIN: Final = 3
"""The least number of heartbeats and similar messages in a row that become one band."""


def build_timeline(
    records: Iterable[Record],
    *,
    since: float | None = None,
    until: float | None = None,
    everything: bool = False,
    is_asked: Callable[[Sent], bool] | None = None,
    rows_max: int = 2000,
) -> Timeline:
    """The timeline of the records from `since` to `until`.

    Earlier records, and messages for which `is_asked` returns False, still count for the roles of nodes. Unless
    `everything` is True, runs of heartbeats and gossip become one row, and pings none. Rows beyond `rows_max`
    are left out.
    """
    builder = _TimelineBuilder(is_asked)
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
    """The rows from `since` to `until`. The roles that earlier rows set go into `roles`."""
    for item in items:
        if until is not None and item.row.time > until:
            return
        if since is not None and item.row.time < since:
            roles |= item.row.roles
        else:
            yield item


@dataclass(slots=True)
class _Item:
    """A row, and the kind of quiet message under which a band may count it; empty if it needs its own row."""

    row: Row
    quiet: str = ""
    hidden: bool = False
    """The row was not asked for; only its changes of roles count."""


@dataclass(slots=True)
class _Node:
    role: Role = "absent"
    term: int = 0
    connections: int = 0


class _TimelineBuilder:
    """Turns records into rows and keeps the state of each node."""

    def __init__(self, is_asked: Callable[[Sent], bool] | None = None) -> None:
        self._is_asked = is_asked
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
                    yield _Item(
                        Arrow(time, source=ends[0], target=ends[1], text=text, tone="error", about=problem)
                    )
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
        source, target = self._known(record.source), self._known(record.target)
        arrow = Arrow(record.time, source=source, target=target, fate=record.fate)
        hidden = self._is_asked is not None and not self._is_asked(record)
        try:
            message = decode(record.frame)
        except PayloadError as error:
            arrow.text, arrow.tone, arrow.about = f"{record.frame.kind} ✗ {error.code}", "error", str(error)
            yield _Item(arrow, hidden=hidden)
            return
        arrow.text, arrow.tone = caption(message)
        about = [f"{record.time:.6f} s  {source} → {target}", summary(message), f"{record.frame.size:,} bytes"]
        arrow.about = "\n".join(
            [*about, *([f"{record.fate} {record.detail}"] if record.fate != "passed" else [])]
        )
        quiet = self._quiet(message, source, target)
        if target != "?" and message.kind in ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ"):
            self._follow(arrow, target, message["term"])
        row = self._learn(arrow, message, source)
        if row is not None:
            yield _Item(row)
        loud = arrow.chips or arrow.roles or record.fate != "passed"
        yield _Item(arrow, "" if loud else quiet, hidden)

    def _known(self, node: str | None) -> str:
        name = node or "?"
        if name not in self.nodes:
            self.nodes[name] = _Node()
        return name

    def _quiet(self, message: Message, source: str, target: str) -> str:
        """The kind under which a band counts this message; empty if it needs its own row."""
        match message.kind:
            case "PEER_LIST.hello" | "PEER_LIST.peers":
                return "hello" if message.kind.endswith("hello") else "peer list"
            case "PING":
                return "ping"
            case "HEARTBEAT":
                return "heartbeat"
            case "APPEND_ENTRIES_REQ" if not message["entries"]:
                return "heartbeat"
            case "APPEND_ENTRIES_RES" if message["success"]:
                key = (source, target, message["term"])
                before, self._matches[key] = self._matches.get(key, -1), message["match_index"]
                return "answer" if before >= message["match_index"] else ""
            case "INSTALL_SNAPSHOT_REQ" if message["offset"] and not message["done"]:
                return "chunk"
            case "INSTALL_SNAPSHOT_RES" if not message["installed"]:
                return "answer"
            case _:
                return ""

    def _learn(self, arrow: Arrow, message: Message, source: str) -> NodeEvent | None:
        """Updates the sender's state and adds the changes to the arrow; returns the row of a new leader, if
        any."""
        kind, term = message.kind, message.get("term")
        if not self._is_marked and self.nodes[source].role == "down":
            self._set_role(arrow, source, "absent")  # it is back, but has not shown its role yet
        if kind == "PEER_LIST.hello" and message.get("member") is not False:
            self.members.add(source)
        if term is None or source == "?":
            return None
        self.members.add(source)
        node = self.nodes[source]
        row = None
        if term > node.term:
            node.term = term
            arrow.chips[source] = f"term {term}"
        if kind in ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ"):
            if (source, term) not in self._leads:
                self._leads.add((source, term))
                row = NodeEvent(
                    arrow.time, {source: "leader"}, node=source, text=f"leader of term {term}", tone="lead"
                )
                arrow.chips.pop(source, None)
                node.role = "leader"
            commit = message.get("leader_commit", 0)
            if commit > self._commits.get((source, term), 0):
                self._commits[source, term] = commit
                arrow.chips[source] = f"commit {commit}"
        self._set_role(arrow, source, _ROLES.get(kind, "follower"))
        return row

    def _follow(self, arrow: Arrow, node: str, term: int) -> None:
        """A candidate becomes a follower when it hears from a leader (VOTE-7)."""
        if self.nodes[node].role in ("prevote", "candidate") and term >= self.nodes[node].term:
            self._set_role(arrow, node, "follower")

    def _set_role(self, row: Row, node: str, role: Role) -> None:
        if self.nodes[node].role != role and not (role == "follower" and self.nodes[node].role == "leader"):
            row.roles[node] = role
            self.nodes[node].role = role

    def _marked(self, record: Marked) -> Iterator[_Item]:
        node, event = record.node, record.event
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
        if event != "ready":  # its next message shows that it is ready
            yield _Item(row, "refused connection" if event == "refused" else "")

    def _closed(self, record: Closed) -> Iterator[_Item]:
        """Without marks of the suite, a node that closed all its connections counts as down."""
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
"""The role of a node that sends this kind of message. Other Raft messages show a follower."""

_MARKS: Final[dict[str, tuple[str, Role | None, Tone]]] = {
    "start": ("started", "follower", "note"),
    "ready": ("ready", "follower", "note"),
    "kill": ("killed", "down", "fault"),
    "exit": ("exited", "down", "fault"),
    "pause": ("paused", "paused", "fault"),
    "resume": ("resumed", "follower", "note"),
}


_GOSSIP: Final = frozenset(("hello", "peer list", "refused connection"))
"""Kinds that always go into a band, also if there are few."""


def _with_bands(items: Iterable[_Item], *, everything: bool) -> Iterator[Row]:
    """The rows, with runs of quiet messages as bands, and without pings."""
    run: list[_Item] = []
    unseen: dict[str, Role] = {}
    for item in items:
        if item.hidden:
            unseen |= item.row.roles
            continue
        if item.quiet and not everything:
            if item.quiet != "ping":
                run.append(item)
            continue
        yield from _band(run)
        run = []
        item.row.roles = unseen | item.row.roles
        unseen = {}
        yield item.row
    yield from _band(run)


def _band(run: list[_Item]) -> Iterator[Row]:
    if len(run) < QUIET_MIN and not any(item.quiet in _GOSSIP for item in run):
        yield from (item.row for item in run)
        return
    kinds = Counter(item.quiet for item in run)
    answers = kinds.pop("answer", 0)
    text = ", ".join(_count(count, kind) for kind, count in kinds.most_common())
    if answers:
        text = f"{text} and {_count(answers, 'answer')}" if text else _count(answers, "answer")
    first, last = run[0].row.time, run[-1].row.time
    groups = tuple(dict.fromkeys(tuple(nodes_of(item.row)) for item in run))
    yield Band(first, end=last, text=text, groups=groups)


def _count(count: int, kind: str) -> str:
    return f"{count:,} {kind}{'s' * (count != 1)}"

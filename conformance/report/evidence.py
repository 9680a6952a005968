"""Reads the evidence for an outcome from its artifacts, for `templates/evidence.html` to show."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import Any, Final, NamedTuple

from conformance import artifacts
from conformance.harness.node.process import stderr_excerpt
from conformance.library.diagram import DIAGRAM_FILE
from conformance.outcome import Outcome, State
from conformance.trace.numbering import frame_numbers
from conformance.trace.picture import svg
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.trace.timeline import build_timeline
from conformance.wire.describe import summary
from conformance.wire.frame import Frame
from conformance.wire.message import PayloadError, decode
from conformance.wire.tree import Line, tree

_BEFORE: Final = 10
_AFTER: Final = 4
"""The number of trace records to list after the offending one. `_BEFORE` are listed before it."""
_DRAWN_MAX: Final = 400
"""The maximum number of records before the failure to draw in a diagram."""
_PICTURE_BYTES_MAX: Final = 6_000_000
"""The total size of embedded diagrams beyond which further ones are linked, to keep the page small."""


class RecordRow(NamedTuple):
    """A trace record in the table of records around a failure."""

    number: int | None
    """The frame's number, or None if the record is not a frame."""
    time: float
    direction: str
    description: str
    is_traffic: bool
    """Whether the record holds bytes that were sent, as opposed to an event such as a restart."""
    is_offending: bool


@dataclass(slots=True)
class Evidence:
    """What the report shows about an outcome in addition to the outcome's own fields."""

    notes: Sequence[str]
    has_artifacts: bool = False
    """Whether the case has left artifacts. If not, all the following attributes are empty."""
    records: Sequence[RecordRow] = ()
    fields: Sequence[Line] = ()
    """The fields of the offending frame."""
    diagram: str = ""
    """An SVG element, which the template embeds without escaping."""
    is_diagram_omitted: bool = False
    """Whether the page is too large for another diagram."""
    stderr: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    """The last lines of each node's standard error, by node id."""
    timelines: Sequence[str] = ()
    """The file names of the pages that show the clients' operations."""


class EvidenceReader:
    """A reader of the evidence for one HTML report, which limits the total size of the diagrams.

    Args:
        folder: The run's output directory, to which the outcomes' artifact paths are relative.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._diagram_bytes = 0

    def read(self, outcome: Outcome, case: Mapping[str, Any]) -> Evidence:
        """Return the evidence for an outcome, given its case as in `results.json`."""
        # Omit excerpts of standard error, because a later section shows more of it.
        notes = [note.rstrip() for note in outcome.notes if not (outcome.artifacts and " said: " in note)]
        if not outcome.artifacts or outcome.state is State.PASS:
            return Evidence(notes)
        folder = self._folder / outcome.artifacts
        # A store's nodes run on until the end of the case, so their last output can be a minute late.
        logs = [] if case["group"] == "store" else sorted(folder.glob("nodes/*/stderr.txt"))
        evidence = Evidence(
            notes, has_artifacts=True, stderr={log.parent.name: stderr_excerpt(log, 12) for log in logs}
        )
        if case["group"] == "library":
            if (diagram := folder / DIAGRAM_FILE).exists():
                evidence.diagram = diagram.read_text(encoding="utf-8")
            return evidence
        records = list(artifacts.records(folder))
        if case["group"] != "store":
            evidence.records = _record_rows(records, outcome)
            evidence.fields = _offending_fields(records, outcome)
        if any(isinstance(record, Sent | Raw) for record in records):
            if self._diagram_bytes > _PICTURE_BYTES_MAX:
                evidence.is_diagram_omitted = True
            else:
                evidence.diagram = _draw(records, outcome, case["title"])
                self._diagram_bytes += len(evidence.diagram)
        evidence.timelines = sorted(path.name for path in folder.glob("timeline*.html"))
        return evidence


def _draw(records: Sequence[Record], outcome: Outcome, title: str) -> str:
    """Return a space-time diagram of the records around the failure, as an SVG element without ids."""
    focus = _focus_index(records, outcome)
    begin = max(0, focus - _DRAWN_MAX)
    shown = [
        *records[max(0, begin - artifacts.DRAWN_MAX) : focus + 1],  # earlier ones only set the roles
        _failure_mark(records[focus], outcome),
        *records[focus + 1 : focus + 1 + _AFTER * 5],
    ]
    offending = records[focus] if focus == outcome.record else None
    timeline = build_timeline(shown, since=records[begin].time if begin else None, offending=offending)
    drawn = svg(timeline, time_origin=0.0)
    drawn = drawn.replace('aria-labelledby="t d"', f'aria-label="{escape(title)}"', 1)
    return drawn.replace('<title id="t">', "<title>", 1).replace('<desc id="d">', "<desc>", 1)


def _failure_mark(record: Record, outcome: Outcome) -> Marked:
    """Return a mark that shows the failure in the diagram, at the time of `record`."""
    description = f"wanted {outcome.expected}\ngot {outcome.got}" if outcome.expected else outcome.reason
    return Marked(record.time, None, outcome.state, description)


def _focus_index(records: Sequence[Record], outcome: Outcome) -> int:
    """Return the index of the record that shows the failure, or else of the case's last record."""
    last = len(records) - 1
    return outcome.record if 0 <= outcome.record <= last else min(last, max(0, outcome.seen - 1))


def _record_rows(records: Sequence[Record], outcome: Outcome) -> list[RecordRow]:
    """Describe the records around the failure."""
    focus = _focus_index(records, outcome)
    numbers = frame_numbers(records)
    rows: list[RecordRow] = []
    for index in range(max(0, focus - _BEFORE), min(len(records), focus + _AFTER + 1)):
        record = records[index]
        direction, description = _line(record)
        rows.append(
            RecordRow(
                numbers.get(index),
                record.time,
                direction,
                description,
                is_traffic=isinstance(record, Sent | Raw),
                is_offending=index == outcome.record,
            )
        )
    return rows


def _offending_fields(records: Sequence[Record], outcome: Outcome) -> list[Line]:
    """Return the fields of the frame that shows the failure, or nothing if no frame does."""
    if 0 <= outcome.record < len(records) and isinstance(offending := records[outcome.record], Sent):
        return list(tree(offending.frame))
    return []


def _line(record: Record) -> tuple[str, str]:
    match record:
        case Sent():
            fate = "" if record.fate == "passed" else f" · {record.fate}"
            return _direction(record.source, record.target), f"{_summary(record.frame)}{fate}"
        case Raw():
            text = f"{len(record.data):,} bytes, no frame ({record.problem}): {record.data[:24].hex(' ')}"
            return _direction(record.source, record.target), text
        case Opened():
            lane = f", lane {record.lane}" if record.lane else ""
            return _direction(record.dialler, record.listener), f"connection {record.connection} opened{lane}"
        case Closed():
            return record.source or "", f"connection {record.connection} closed: {record.how}"
        case Marked():
            return record.node or "", f"{record.event} {record.text}".strip()


def _direction(source: str | None, target: str | None) -> str:
    return f"{source or '?'} → {target or '?'}"


def _summary(frame: Frame) -> str:
    try:
        return summary(decode(frame))
    except PayloadError as error:
        return f"{frame.kind}, malformed: {error.description}"

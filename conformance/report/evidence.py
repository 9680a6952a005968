"""Renders the evidence for one outcome in the HTML report: expectation, frames, diagram and node output."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from conformance import artifacts
from conformance.harness.node.process import stderr_excerpt
from conformance.library.diagram import DIAGRAM_FILE
from conformance.outcome import State
from conformance.report.html import text
from conformance.trace.numbering import frame_numbers
from conformance.trace.picture import svg
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.trace.timeline import build_timeline
from conformance.wire.describe import summary, tree
from conformance.wire.frame import Frame
from conformance.wire.message import PayloadError, decode

_BEFORE: Final = 10
_AFTER: Final = 4
"""The number of trace records to list after the offending one. `_BEFORE` are listed before it."""
_TREE_LINES_MAX: Final = 120
_DRAWN_MAX: Final = 400
"""The maximum number of records before the failure to draw in a diagram."""
_PICTURE_BYTES_MAX: Final = 6_000_000
"""The total size of embedded diagrams beyond which further ones are linked, to keep the page small."""


class Evidence:
    """A renderer for the evidence sections of one HTML report.

    Args:
        folder: The run's output directory, to which the outcomes' artifact paths are relative.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._diagram_bytes = 0

    def of(self, outcome: Mapping[str, Any], case: Mapping[str, Any]) -> Iterator[str]:
        """Yield the HTML evidence for an outcome and its case, both given as in `results.json`."""
        if outcome["reason"]:
            yield f"<p><b>{outcome['state']}</b>: {text(outcome['reason'])}</p>"
        if outcome["expected"] or outcome["got"]:
            yield (
                f'<div class="versus"><div><b>wanted</b>{text(outcome["expected"])}</div>'
                f'<div class="got"><b>got</b>{text(outcome["got"])}</div></div>'
            )
        if outcome["hexdump"]:
            yield f"<h3>{text(outcome['frame'])}</h3><pre>{_highlight_carets(outcome['hexdump'])}</pre>"
        for rerun in outcome.get("reruns", ()):
            yield f"<p><b>Rerun</b>: {text(rerun)}</p>"
        # Omit excerpts of standard error, because a later section shows more of it.
        notes = [note.rstrip() for note in outcome["notes"] if not (outcome["artifacts"] and " said: " in note)]
        if notes:
            yield f'<pre class="wraps">{text(chr(10).join(notes))}</pre>'
        if not outcome["artifacts"] or outcome["state"] == State.PASS:
            return
        artifact_dir = self._folder / outcome["artifacts"]
        if case["group"] == "library":
            yield from _schedule(artifact_dir, outcome)
            return
        records = list(artifacts.records(artifact_dir))
        is_store = case["group"] == "store"
        if not is_store:
            yield from _frames(records, outcome)
        elif outcome["steps"]:
            yield f"<h3>What happened</h3><pre>{text(chr(10).join(outcome['steps']))}</pre>"
        yield from self._picture(records, outcome, case)
        yield from _stderr_sections(artifact_dir)
        for place in sorted(artifact_dir.glob("timeline*.html")):
            link = text(f"{outcome['artifacts']}/{place.name}")
            yield f'<p>The clients\' operations: <a href="{link}">{link}</a></p>'
        beside = "the logs of nodes and clients" if is_store else "<code>wire.pcap</code> for Wireshark"
        yield (
            f'<p>Saved in <a href="{text(outcome["artifacts"])}/">{text(outcome["artifacts"])}</a>, with '
            f"{beside}. Rerun: <code>conformance replay "
            f"{text(shlex.quote(str(artifact_dir)))}</code></p>"
        )

    def _picture(
        self, records: Sequence[Record], outcome: Mapping[str, Any], case: Mapping[str, Any]
    ) -> Iterator[str]:
        if not any(isinstance(record, Sent | Raw) for record in records):
            return
        yield "<h3>Messages between the nodes</h3>"
        if self._diagram_bytes > _PICTURE_BYTES_MAX:
            place = text(f"{outcome['artifacts']}/picture.html")
            yield f'<p>The page is too large for another picture: <a href="{place}">{place}</a></p>'
            return
        focus = _focus_index(records, outcome)
        begin = max(0, focus - _DRAWN_MAX)
        shown = [
            *records[max(0, begin - artifacts.DRAWN_MAX) : focus + 1],  # earlier ones only set the roles
            _failure_mark(records[focus], outcome),
            *records[focus + 1 : focus + 1 + _AFTER * 5],
        ]
        drawn = svg(build_timeline(shown, since=records[begin].time if begin else None))
        drawn = drawn.replace('aria-labelledby="t d"', f'aria-label="{text(case["title"])}"', 1)
        drawn = drawn.replace('<title id="t">', "<title>", 1).replace('<desc id="d">', "<desc>", 1)
        self._diagram_bytes += len(drawn)
        yield f'<div class="scrolls drawn" tabindex="0">{drawn}</div>'


def _failure_mark(record: Record, outcome: Mapping[str, Any]) -> Marked:
    """Return a mark that shows the failure in the diagram, at the time of `record`."""
    description = outcome["expected"] or outcome["reason"]
    return Marked(
        record.time, None, outcome["state"], f"wanted {description}" if outcome["expected"] else description
    )


def _schedule(artifact_dir: Path, outcome: Mapping[str, Any]) -> Iterator[str]:
    """Yield the evidence of a `library` case: its schedule as a diagram and as text, and how to replay it."""
    if (diagram := artifact_dir / DIAGRAM_FILE).exists():
        yield "<h3>The schedule</h3>"
        yield f'<div class="scrolls" tabindex="0">{diagram.read_text(encoding="utf-8")}</div>'
    if outcome["steps"]:
        yield "<details><summary>The schedule as text</summary>"
        yield f"<pre>{text(chr(10).join(outcome['steps']))}</pre></details>"
    yield from _stderr_sections(artifact_dir)
    folder = text(outcome["artifacts"])
    yield (
        f'<p>Saved in <a href="{folder}/">{folder}</a>. '
        f"Replay: <code>conformance replay {text(shlex.quote(str(artifact_dir)))}</code></p>"
    )


def _highlight_carets(dump: str) -> str:
    """Escape a hex dump for HTML, and highlight the lines of carets that point to the offending bytes."""
    return "\n".join(
        f'<span class="caret">{text(line)}</span>' if line.lstrip().startswith("^") else text(line)
        for line in dump.splitlines()
    )


def _focus_index(records: Sequence[Record], outcome: Mapping[str, Any]) -> int:
    """Return the index of the record that shows the failure, or else of the case's last record."""
    number = int(outcome["record"])
    last = len(records) - 1
    return number if 0 <= number <= last else min(last, max(0, int(outcome["seen"]) - 1))


def _frames(records: Sequence[Record], outcome: Mapping[str, Any]) -> Iterator[str]:
    """Yield an HTML table of the records around the failure, followed by the fields of the offending frame."""
    if not records:
        return
    number = outcome["record"] if 0 <= outcome["record"] < len(records) else -1
    focus = _focus_index(records, outcome)
    around = range(max(0, focus - _BEFORE), min(len(records), focus + _AFTER + 1))
    yield f"<h3>{'The frames around it' if number >= 0 else 'The last frames'}</h3>"
    yield '<div class="scrolls" tabindex="0"><table class="frames mono"><tbody>'
    yield "<tr><th>#</th><th>time</th><th></th><th>message</th></tr>"
    numbers = frame_numbers(records)
    for at in around:
        record = records[at]
        kind = "here" if at == number else "" if isinstance(record, Sent | Raw) else "act"
        direction, description = _line(record)
        yield (
            f'<tr class="{kind}"><td class="num">{numbers.get(at, "")}</td>'
            f'<td class="num">{record.time:.3f}</td>'
            f'<td class="way">{text(direction)}</td><td>{text(description)}</td></tr>'
        )
    yield "</tbody></table></div>"
    if number >= 0 and isinstance(offending := records[number], Sent):
        yield from _field_table(offending.frame, outcome["start"], outcome["end"])


def _line(record: Record) -> tuple[str, str]:
    match record:
        case Sent():
            fate = "" if record.fate == "passed" else f" · {record.fate}"
            return f"{record.source or '?'} → {record.target or '?'}", f"{_summary(record.frame)}{fate}"
        case Raw():
            direction = f"{record.source or '?'} → {record.target or '?'}"
            return (
                direction,
                f"{len(record.data):,} bytes, no frame ({record.problem}): {record.data[:24].hex(' ')}",
            )
        case Opened():
            lane = f", lane {record.lane}" if record.lane else ""
            return (
                f"{record.dialler or '?'} → {record.listener}",
                f"connection {record.connection} opened{lane}",
            )
        case Closed():
            return record.source or "", f"connection {record.connection} closed: {record.how}"
        case Marked():
            return record.node or "", f"{record.event} {record.text}".strip()


def _summary(frame: Frame) -> str:
    try:
        return summary(decode(frame))
    except PayloadError as error:
        return f"{frame.kind}, malformed: {error}"


def _field_table(frame: Frame, start: int, end: int) -> Iterator[str]:
    """Yield an HTML table of a frame's fields, highlighting those within the bytes from `start` to `end`."""
    yield "<details><summary>The frame, field by field</summary>"
    yield '<div class="scrolls" tabindex="0"><table class="frames mono"><tbody>'
    lines = list(tree(frame))
    for line in lines[:_TREE_LINES_MAX]:
        kind = "here" if start < end and line.start >= start and line.end <= end else ""
        yield (
            f'<tr class="{kind}"><td class="num">{line.start:04x}–{line.end:04x}</td>'
            f'<td style="padding-left:{0.7 + line.depth:.1f}rem">{text(line.path)}</td>'
            f"<td>{text(line.text)}</td></tr>"
        )
    if len(lines) > _TREE_LINES_MAX:
        yield f'<tr><td></td><td colspan="2">… {len(lines) - _TREE_LINES_MAX:,} more</td></tr>'
    yield "</tbody></table></div></details>"


def _stderr_sections(artifact_dir: Path) -> Iterator[str]:
    """Yield a collapsible HTML section with an excerpt of each node's standard error."""
    for errors in sorted(artifact_dir.glob("nodes/*/stderr.txt")):
        lines = stderr_excerpt(errors, 12)
        if lines:
            yield f"<details><summary>Last output of {text(errors.parent.name)}</summary>"
            yield f'<pre class="wraps">{text(chr(10).join(lines))}</pre></details>'

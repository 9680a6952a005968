"""Draws a history as a static HTML page: an overview by node, then a detailed view by client."""

import math
import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from conformance.history.checker import Verdict
from conformance.history.operation import Operation
from conformance.history.service import by_node, describe_service
from conformance.history.timeline import Band, bands, span
from conformance.templates import render_template
from conformance.trace.record import Marked, Record

PIXELS_PER_OPERATION = 120
WIDTH_MIN = 900
WIDTH_MAX = 24_000
DRAWN_MAX = 10_000
"""The maximum number of operations drawn. A browser cannot display many more."""
LANE = 26
ROW = 18
"""The heights of a client's lane and of a row of fault labels, in pixels."""
LEFT = 76
LABEL_PIXELS = 6.8
"""The approximate width of one character of a label, in pixels."""

OVERVIEW_WIDTH = 1080
COLUMN = 3
STRIP = 13
"""The overview's time axis, its resolution, and the height of a strip in a node's row, all in pixels."""
STRIPS = {"writes ok": "ok", "reads ok": "ok", "refused": "failed", "unknown": "unknown"}
"""The strips in each node's row, from the top, with their CSS classes. They differ even without color."""
LINKS = 60
"""The number of periods in the overview that link to the detailed view."""
EXCERPT_MAX = 100
"""The number of operations that are drawn for a period outside the detailed view of a long history."""


class _Line(NamedTuple):
    style: str
    x1: float
    y1: float
    x2: float
    y2: float


class _Rectangle(NamedTuple):
    style: str
    x: float
    y: float
    width: float
    height: float
    radius: int = 0
    tooltip: str = ""


class _Label(NamedTuple):
    text: str
    x: float
    y: float
    style: str = ""


class _Place(NamedTuple):
    """A horizontal range of a picture, in pixels, that is either a link or the target of one."""

    id: str
    x: float
    width: float = 0
    tooltip: str = ""


@dataclass(slots=True)
class _Picture:
    """The shapes of a drawing, in pixels. Each shape's `style` holds its CSS classes."""

    width: float
    height: int
    lines: list[_Line] = field(default_factory=list[_Line])
    rectangles: list[_Rectangle] = field(default_factory=list[_Rectangle])
    labels: list[_Label] = field(default_factory=list[_Label])
    links: list[_Place] = field(default_factory=list[_Place])
    targets: list[_Place] = field(default_factory=list[_Place])


def page(
    operations: Sequence[Operation],
    records: Iterable[Record] = (),
    verdict: Verdict | None = None,
    *,
    title: str = "History",
    remarks: Sequence[str] = (),
) -> str:
    """Return an HTML page that shows an overview of a history, any counterexample, and then the details.

    Args:
        operations: The history.
        records: The trace of the case, from which the faults are taken.
        verdict: The result of the linearizability check, if it was run.
        title: The heading of the page.
        remarks: Sentences to show below the heading.
    """
    marks = [record for record in records if isinstance(record, Marked)]
    counterexample = None
    if verdict is not None and verdict.operations:
        counterexample = _picture(verdict.operations, marks, verdict)
    heading = f"All {len(operations):,} operations"
    drawn = operations
    if len(operations) > DRAWN_MAX:
        wrong = None if verdict is None else verdict.impossible
        moment = operations[-1].called if wrong is None else wrong.called
        heading = f"{DRAWN_MAX:,} of {len(operations):,} operations, around {moment:.3f} s"
        drawn = sorted(operations, key=lambda each: abs(each.called - moment))[:DRAWN_MAX]
    details = _picture(drawn, marks, verdict)
    overview = _overview(operations, marks, verdict)
    excerpts = _link_overview(overview, details, operations, drawn, marks)
    return render_template(
        "history.html",
        title=title,
        verdict=verdict,
        remarks=remarks,
        overview=overview,
        service=describe_service(operations),
        counterexample=counterexample,
        heading=heading,
        history=details,
        excerpts=excerpts,
    )


class _Scale:
    """The mapping from times in a history to horizontal pixel positions."""

    def __init__(self, operations: Sequence[Operation], width: float | None = None) -> None:
        self.begin, self.end = span(operations)
        clients = len({operation.client for operation in operations}) or 1
        wanted = PIXELS_PER_OPERATION * len(operations) / clients
        self.width = width or min(max(wanted, WIDTH_MIN), WIDTH_MAX)

    def x(self, time: float) -> float:
        inside = min(max(time, self.begin), self.end)
        return LEFT + (inside - self.begin) / (self.end - self.begin) * self.width


def _picture(operations: Sequence[Operation], records: Iterable[Record], verdict: Verdict | None) -> _Picture:
    scale = _Scale(operations)
    faults = [b for b in bands(records, scale.end) if b.end >= scale.begin and b.begin <= scale.end]
    lines = _stacked(faults, scale)
    top = 22 + ROW * (max(lines, default=-1) + 1)
    clients = sorted({operation.client for operation in operations})
    picture = _Picture(width=LEFT + scale.width + 40, height=top + LANE * len(clients) + 10)
    _draw_axis(picture, scale)
    _draw_faults(picture, faults, lines, scale)
    for number, client in enumerate(clients):
        middle = top + LANE * number + LANE / 2
        picture.labels.append(_Label(f"client {client}", 4, middle + 4))
        picture.lines.append(_Line("lane", LEFT, middle, LEFT + scale.width, middle))
        own = sorted((op for op in operations if op.client == client), key=lambda op: op.called)
        for at, operation in enumerate(own):
            after = scale.x(own[at + 1].called) if at + 1 < len(own) else picture.width
            is_bad = verdict is not None and operation is verdict.impossible
            _draw_operation(picture, operation, scale, middle, after, is_bad=is_bad)
    return picture


def _draw_operation(
    picture: _Picture, operation: Operation, scale: _Scale, middle: float, after: float, *, is_bad: bool
) -> None:
    """Draw an operation as a bar. If its outcome is unknown, the bar extends to `after`."""
    left = scale.x(operation.called)
    returned = operation.returned if operation.outcome != "unknown" else None
    right = after - 2 if returned is None else scale.x(returned)
    width = max(right - left, 3)
    height = LANE - 10
    kind = "impossible" if is_bad else operation.outcome
    returns = "unknown" if returned is None else f"{returned:.3f} s"
    place = f", index {operation.index} of term {operation.term}" if operation.index is not None else ""
    times = f"called {operation.called:.3f} s, returned {returns}"
    details = f"{operation}\n{times}\n{operation.node or 'no node'}{place}\n{operation.error}".strip()
    top = middle - height / 2
    picture.rectangles.append(_Rectangle(f"bar {kind}", left, top, width, height, radius=3, tooltip=details))
    if operation.outcome == "unknown":
        picture.rectangles.append(_Rectangle("unknown head", left, top, 3, height, radius=3))
    if is_bad:
        picture.rectangles.append(_Rectangle("ring", left - 4, middle - LANE / 2, width + 8, LANE, radius=5))
    label = f"{operation.request} {operation.answer}"
    if is_bad or len(label) * LABEL_PIXELS < max(width, after - left - width) - 6:
        x = left + 5 if len(label) * LABEL_PIXELS < width - 6 else left + width + 4
        picture.labels.append(_Label(label, x, middle + 4))


def _draw_axis(picture: _Picture, scale: _Scale) -> None:
    """Draw the time axis, with a tick at a round time about every hundred pixels."""
    rough = (scale.end - scale.begin) * 110 / scale.width
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor >= rough)
    number = int(scale.begin / step) + 1
    while number * step <= scale.end:
        x = scale.x(number * step)
        picture.lines.append(_Line("tick", x, 16, x, picture.height))
        picture.labels.append(_Label(f"{number * step:g} s", x + 3, 12, "dim"))
        number += 1


def _stacked(faults: Sequence[Band], scale: _Scale) -> list[int]:
    """Assign each fault's label to a row so that no two labels overlap, and return the row numbers."""
    ends: list[float] = []
    lines: list[int] = []
    for band in faults:
        left = scale.x(band.begin)
        line = next((number for number, end in enumerate(ends) if end <= left), len(ends))
        right = max(scale.x(band.end), left + LABEL_PIXELS * len(band.text) + 10)
        ends[line : line + 1] = [right]
        lines.append(line)
    return lines


def _draw_faults(picture: _Picture, faults: Sequence[Band], lines: Sequence[int], scale: _Scale) -> None:
    """Draw each fault as a band across all lanes, with its label in the row that `lines` gives."""
    for band, line in zip(faults, lines, strict=True):
        left = scale.x(band.begin)
        width = max(scale.x(band.end) - left, 2)
        top = 18 + ROW * line
        tooltip = f"{band.text}\n{band.begin:.3f} to {band.end:.3f} s"
        picture.rectangles.append(_Rectangle("band", left, top, width, picture.height - top, tooltip=tooltip))
        picture.labels.append(_Label(band.text, left + 4, top + 12, "dim"))


# ------------------------------------------------------------------------------------------------ the overview


def _overview(operations: Sequence[Operation], records: Iterable[Record], verdict: Verdict | None) -> _Picture:
    """Draw a whole history at the width of the page, with a row for each node."""
    scale = _Scale(operations, OVERVIEW_WIDTH)
    nodes = by_node(operations)
    faults = [band for band in bands(records, scale.end) if band.begin < band.end and scale.begin < band.end]
    row_height = STRIP * (len(STRIPS) + 2)
    picture = _Picture(width=LEFT + scale.width + 40, height=20 + row_height * len(nodes))
    _draw_axis(picture, scale)
    for number, (node, own) in enumerate(nodes.items()):
        top = 20 + row_height * number
        picture.lines.append(_Line("lane", 0, top, picture.width, top))
        picture.labels.append(_Label(node, 4, top + STRIP, "node"))
        _draw_node_faults(picture, node, faults, scale, top, row_height)
        for position, strip in enumerate(STRIPS, 1):
            in_strip = [operation for operation in own if _strip_of(operation) == strip]
            _draw_strip(picture, strip, in_strip, scale, top + STRIP * position + 5)
        wrong = None if verdict is None else verdict.impossible
        if wrong is not None and wrong.node == node:
            x = scale.x(wrong.called)
            y = top + STRIP * (1 + list(STRIPS).index(_strip_of(wrong))) + 2
            picture.rectangles.append(_Rectangle("ring", x - 6, y, 14, STRIP + 3, radius=5))
    return picture


def _strip_of(operation: Operation) -> str:
    if operation.outcome == "ok":
        return "reads ok" if operation.op == "get" else "writes ok"
    return "refused" if operation.outcome == "failed" else "unknown"


def _draw_strip(
    picture: _Picture, strip: str, operations: Iterable[Operation], scale: _Scale, top: float
) -> None:
    """Draw a strip's label, and fill the columns in which it has operations."""
    picture.labels.append(_Label(strip, 8, top + STRIP - 4, "dim"))
    columns: set[int] = set()
    for operation in operations:
        end = operation.returned or operation.called
        # A request that hung for a while and then succeeded shows that the node served only at its end.
        begin = end if operation.outcome == "ok" else operation.called
        columns.update(range(int(scale.x(begin) / COLUMN), int(scale.x(end) / COLUMN) + 1))
    starts = sorted(column for column in columns if column - 1 not in columns)
    ends = sorted(column + 1 for column in columns if column + 1 not in columns)
    for start, end in zip(starts, ends, strict=True):
        style = f"strip {STRIPS[strip]}"
        picture.rectangles.append(_Rectangle(style, start * COLUMN, top, (end - start) * COLUMN, STRIP - 3))


def _draw_node_faults(
    picture: _Picture, node: str, faults: Iterable[Band], scale: _Scale, top: float, height: float
) -> None:
    """Shade the faults that name a node, or no node at all, and label those for which there is room."""
    free_from = 0.0
    for band in faults:
        named = re.findall(r"\bn\d+\b", band.text)
        if named and node not in named:
            continue
        left = scale.x(band.begin)
        width = max(scale.x(band.end) - left, 2 * COLUMN)
        picture.rectangles.append(_Rectangle("band", left, top, width, height))
        if left >= free_from:
            label = band.text.removeprefix(f"{node} ")
            free_from = left + LABEL_PIXELS * len(label) + 6
            picture.labels.append(_Label(label, min(left + 2, picture.width - (free_from - left)), top + STRIP))


def _link_overview(
    overview: _Picture,
    details: _Picture,
    operations: Sequence[Operation],
    drawn: Sequence[Operation],
    records: Sequence[Record],
) -> dict[str, _Picture]:
    """Link each period of the overview to its place in `details`, which shows the operations in `drawn`.

    A period that `details` does not cover gets an excerpt instead. Return the excerpts by their links' ids.
    """
    scale = _Scale(operations, OVERVIEW_WIDTH)
    detailed = _Scale(drawn)
    ordered = sorted(operations, key=lambda operation: operation.called)
    seconds = (scale.end - scale.begin) / LINKS
    faults = bands(records, scale.end)
    excerpts: dict[str, _Picture] = {}
    for number in range(LINKS):
        id = f"period-{number}"
        time = scale.begin + number * seconds
        active = [band.text for band in faults if band.begin < time + seconds and time <= band.end]
        tooltip = "\n".join([f"Go to {time:.1f} s", *active])
        overview.links.append(_Place(id, scale.x(time), OVERVIEW_WIDTH / LINKS, tooltip))
        if detailed.begin <= time <= detailed.end:
            details.targets.append(_Place(id, detailed.x(time)))
        else:
            first = bisect_left(ordered, time, key=lambda operation: operation.called)
            excerpts[id] = _picture(ordered[first : first + EXCERPT_MAX], records, None)
    return excerpts

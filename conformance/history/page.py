"""Draws a history as a static HTML page, with a lane for each client and a band for each fault."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from conformance.history.checker import Verdict
from conformance.history.operation import Operation
from conformance.history.timeline import Band, bands, span
from conformance.templates import render_template
from conformance.trace.record import Record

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


@dataclass(slots=True)
class _Picture:
    """The shapes of a drawing, in pixels. Each shape's `style` holds its CSS classes."""

    width: float
    height: int
    lines: list[_Line] = field(default_factory=list[_Line])
    rectangles: list[_Rectangle] = field(default_factory=list[_Rectangle])
    labels: list[_Label] = field(default_factory=list[_Label])


def page(
    operations: Sequence[Operation],
    records: Iterable[Record] = (),
    verdict: Verdict | None = None,
    *,
    title: str = "History",
) -> str:
    """Return an HTML page that shows a history, preceded by the counterexample if there is one.

    Args:
        operations: The history.
        records: The trace of the case, from which the faults are taken.
        verdict: The result of the linearizability check, if it was run.
        title: The heading of the page.
    """
    marks = list(records)
    counterexample = None
    if verdict is not None and verdict.operations:
        counterexample = _picture(verdict.operations, marks, verdict)
    heading = f"All {len(operations)} operations"
    if len(operations) > DRAWN_MAX:
        wrong = None if verdict is None else verdict.impossible
        moment = operations[-1].called if wrong is None else wrong.called
        heading = f"{DRAWN_MAX} of {len(operations)} operations, around {moment:.3f} s"
        operations = sorted(operations, key=lambda each: abs(each.called - moment))[:DRAWN_MAX]
    return render_template(
        "history.html",
        title=title,
        verdict=verdict,
        counterexample=counterexample,
        heading=heading,
        history=_picture(operations, marks, verdict),
    )


class _Scale:
    """The mapping from times in a history to horizontal pixel positions."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.begin, self.end = span(operations)
        clients = len({operation.client for operation in operations}) or 1
        wanted = PIXELS_PER_OPERATION * len(operations) / clients
        self.width = min(max(wanted, WIDTH_MIN), WIDTH_MAX)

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
    details = f"{operation}\n{times}\n{operation.node or 'no node'}{place}"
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

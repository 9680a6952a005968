"""Draws the events of a failed test run of a Raft library as a sequence diagram in SVG."""

from collections.abc import Iterator, Sequence
from html import escape
from typing import Final

from conformance.library.transcript import Event, Message

DIAGRAM_FILE: Final = "schedule.svg"

_MARGIN: Final = 56
_LANE_WIDTH: Final = 56
_ROW_HEIGHT: Final = 38
_HEADER_HEIGHT: Final = 66
_CHARACTER_WIDTH: Final = 7.3
_LEGEND: Final = "Time runs downward. Green: leader. Red cross: crash. Log entries are index:term command."
# The variables are those of the HTML report. Their fallbacks apply when the file is opened on its own.
_STYLE: Final = """
.schedule text { font: 12px ui-monospace, Menlo, Consolas, monospace; fill: var(--text, #1c2430); }
.schedule .faint { fill: var(--faint, #5d6878); }
.schedule .name { font-weight: 700; text-anchor: middle; }
.schedule .verdict { font-weight: 700; fill: var(--bad, #c0232c); }
.schedule .stripe { fill: var(--sheet, #f6f7f9); }
.schedule .last { fill: var(--bad-sheet, #fdeaea); }
.schedule .lane { stroke: var(--edge, #dde1e7); stroke-width: 2; }
.schedule .leader { stroke: var(--good, #1d7a43); stroke-width: 6; }
.schedule .message { stroke: var(--link, #1f5fbf); stroke-width: 1.3; marker-end: url(#schedule-arrow); }
.schedule .arrow { fill: var(--link, #1f5fbf); }
.schedule .event { fill: var(--text, #1c2430); }
.schedule .crash { stroke: var(--bad, #c0232c); stroke-width: 3; }
"""


def draw(events: Sequence[Event], size: int, verdict: str) -> str:
    """Return an SVG sequence diagram with a column for each of `size` nodes, and a row for each event.

    `verdict` is the failure message, which is printed below the diagram.
    """
    text_x = _lane_x(size) + _LANE_WIDTH // 2
    longest = max((len(text) for event in events for text in (event.headline, event.consequences)), default=0)
    width = round(max(text_x + (longest + 4) * _CHARACTER_WIDTH, (len(verdict) + 4) * _CHARACTER_WIDTH, 720))
    bottom = _row_y(len(events)) - _ROW_HEIGHT // 2
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" class="schedule" role="img" width="{width}" '
        f'height="{bottom + 34}" aria-label="The schedule as a sequence diagram"><style>{_STYLE}</style>',
        '<marker id="schedule-arrow" viewBox="0 0 8 8" refX="12" refY="4" markerWidth="7" markerHeight="7" '
        'orient="auto"><path class="arrow" d="M0 0L8 4L0 8z"/></marker>',
        _text(8, 16, _LEGEND, "faint"),
    ]
    for row, event in enumerate(events):
        y = _row_y(row)
        if row % 2 == 0 or row == len(events) - 1:
            shade = "last" if row == len(events) - 1 else "stripe"
            parts.append(
                f'<rect class="{shade}" y="{y - _ROW_HEIGHT // 2}" width="100%" height="{_ROW_HEIGHT}"/>'
            )
        parts.append(_text(8, y + 4, str(row + 1), "faint"))
        parts.append(_text(text_x, y - 3, event.headline))
        parts.append(_text(text_x + 14, y + 12, event.consequences, "faint"))
    for node in range(1, size + 1):
        parts += _lane(events, node, bottom)
    for row, event in enumerate(events):
        parts += _marks(event, row)
    parts.append(_text(8, bottom + 22, verdict, "verdict"))
    return "\n".join([*parts, "</svg>\n"])


def _lane(events: Sequence[Event], node: int, bottom: int) -> Iterator[str]:
    """Yield the SVG elements for a node's name and vertical timeline, which is highlighted while it leads."""
    x = _lane_x(node)
    yield _text(x, 40, f"n{node}", "name")
    yield _line(x, 46, x, bottom, "lane")
    rows = [row for row, event in enumerate(events) if event.node == node]
    ends = [*map(_row_y, rows[1:]), bottom]
    for row, end in zip(rows, ends, strict=False):
        if events[row].after.leads:
            yield _line(x, _row_y(row), x, end, "leader")


def _marks(event: Event, row: int) -> Iterator[str]:
    """Yield the SVG elements for an event: a dot, or a cross for a crash, and an arrow for its message."""
    x = _lane_x(event.node)
    y = _row_y(row)
    if isinstance(event.cause, Message):
        yield _line(_lane_x(event.cause.sender), _row_y(event.cause.sent_in), x, y, "message")
    if event.is_restart:
        yield _line(x - 7, y - 7, x + 7, y + 7, "crash")
        yield _line(x - 7, y + 7, x + 7, y - 7, "crash")
    else:
        yield f'<circle class="event" cx="{x}" cy="{y}" r="3.5"/>'


def _lane_x(node: int) -> int:
    return _MARGIN + (node - 1) * _LANE_WIDTH


def _row_y(row: int) -> int:
    return _HEADER_HEIGHT + row * _ROW_HEIGHT


def _line(x1: int, y1: int, x2: int, y2: int, style: str) -> str:
    return f'<line class="{style}" x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}"/>'


def _text(x: int, y: int, content: str, style: str = "") -> str:
    printable = "".join(character if character.isprintable() else "?" for character in content)
    return f'<text class="{style}" x="{x}" y="{y}">{escape(printable)}</text>'

"""Draws a trace as a space-time diagram, with a line per node and an arrow per message.

Time runs from top to bottom. `svg` returns an image to embed, and `page` a complete HTML page. Both are
self-contained, and support light and dark mode.
"""

from collections.abc import Iterator
from html import escape
from math import atan2, degrees, log2
from textwrap import wrap
from typing import Final

from conformance.strings import shortened
from conformance.trace.svg_style import LEGEND, STYLE
from conformance.trace.timeline_rows import Arrow, Band, NodeEvent, Note, Role, Row, Timeline

_GUTTER: Final = 74
_LEFT: Final = 66
_HEAD: Final = 34
_ROW: Final = 25
_LINE: Final = 15
_SLOPE: Final = 10
_GAP_MAX: Final = 30
_CHARACTER_WIDTH: Final = 6.3
"""The approximate width of one character of a label, in pixels."""
_LANE_WIDTHS: Final = {1: 320, 2: 320, 3: 270, 4: 240, 5: 215, 6: 195, 7: 180}
"""The distance in pixels between the nodes' lines, by number of nodes."""
_OVERHANG: Final = 40
"""The number of pixels by which a summary row extends beyond the lines of its nodes."""
_PLATE_CHARACTERS: Final = 40
"""The length of a line in a note or a summary row, which fits the screen of a phone."""
_LABEL_CHARACTERS_MAX: Final = 2400
"""The length at which a label is truncated. It is enough for what any failure wanted and got."""


def svg(timeline: Timeline, title: str = "", *, time_origin: float | None = None) -> str:
    """Render a timeline as a space-time diagram in a self-contained SVG document.

    Times are shown in seconds since `time_origin`, or since the first row if it is None.
    """
    return _Drawing(timeline, title, with_head=True, time_origin=time_origin).document()


def page(timeline: Timeline, title: str = "", *, time_origin: float | None = None) -> str:
    """Render a timeline as a space-time diagram on a self-contained HTML page.

    Times are shown in seconds since `time_origin`, or since the first row if it is None.
    """
    drawing = _Drawing(timeline, "", with_head=False, time_origin=time_origin)
    name = _escaped(title or "Messages between nodes")
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{name}</title>\n<style>{STYLE}\n"
        "body{margin:0;background:var(--bg);color:var(--ink);font-family:ui-sans-serif,system-ui,sans-serif}"
        "h1{font-size:17px;margin:16px 20px 4px}"
        ".names{position:sticky;top:0;background:var(--bg);border-bottom:1px solid var(--hair)}"
        "</style></head><body>\n"
        f"<h1>{name}</h1>\n"
        f'<div class="names">{drawing.names()}</div>\n{drawing.document()}</body></html>\n'
    )


class _Drawing:
    """The layout of one timeline, and the methods that render it as SVG elements."""

    def __init__(self, timeline: Timeline, title: str, *, with_head: bool, time_origin: float | None) -> None:
        self._timeline = timeline
        self._title = title
        self._lane = _LANE_WIDTHS.get(len(timeline.nodes), 165)
        self._x = {node: _GUTTER + _LEFT + at * self._lane for at, node in enumerate(timeline.nodes)}
        self._width = _GUTTER + 2 * _LEFT + self._lane * max(0, len(timeline.nodes) - 1) + 24
        self._width = max(self._width, 560)
        self._top = (40 if title else 8) + (_HEAD + 14 if with_head else 6)
        self._with_head = with_head
        self._first_time = timeline.rows[0].time if timeline.rows else 0.0
        self._time_origin = self._first_time if time_origin is None else time_origin
        offending = (row for row in timeline.rows if isinstance(row, Arrow) and row.is_offending)
        # A narrow screen shows only one lane, so a failure's note must be below the message that it is about.
        self._note_x = next(map(self._label_x, offending), (_GUTTER + self._width) / 2)
        self._at = list(self._positions())
        self._bottom = (self._at[-1] if self._at else self._top) + 40

    def document(self) -> str:
        """Return the complete diagram as an SVG document."""
        legend = _Legend(self._width, self._kinds())
        height = self._bottom + 26 + legend.height
        nodes = ", ".join(self._timeline.nodes)
        about = f"Nodes {nodes}; {len(self._timeline.rows)} rows from top to bottom in the order of time."
        shown_title = self._title or "Messages between nodes"
        parts = [
            _opening(self._width, height, 'role="img" aria-labelledby="t d" '),
            f'<title id="t">{_escaped(shown_title)}</title><desc id="d">{_escaped(about)}</desc>',
            f"<style>{STYLE}</style>",
            _rect("bg", 0, 0, self._width, height, 8),
        ]
        if self._title:
            parts.append(_text("title", 20, 29, self._title))
        if self._with_head:
            parts += self._names_at(self._top - _HEAD - 12)
        parts += self._lines()
        for row, y in zip(self._timeline.rows, self._at, strict=True):
            parts += self._row(row, y)
        if self._timeline.left_out:
            text = f"… {self._timeline.left_out:,} more rows are not drawn"
            parts.append(_text("soft", _GUTTER, self._bottom + 8, text))
        parts += legend.parts(self._bottom + 22)
        return "\n".join(parts) + "\n</svg>\n"

    def _kinds(self) -> set[str]:
        """Return the roles and message categories that appear in the diagram, for its legend."""
        kinds: set[str] = set(self._timeline.roles.values())
        for row in self._timeline.rows:
            kinds |= set(row.roles.values()) | ({row.tone} if isinstance(row, Arrow) else set())
        return kinds

    def names(self) -> str:
        """Return an SVG header with the node names, aligned with the diagram's lines."""
        return _opening(self._width, _HEAD + 8) + "".join(self._names_at(6)) + "</svg>"

    def _positions(self) -> Iterator[int]:
        """Yield the y coordinate of each row. Gaps grow with the logarithm of the elapsed time."""
        y = float(self._top + 14)
        before = self._first_time
        for row in self._timeline.rows:
            passed = max(0.0, row.time - before)
            y += min(_GAP_MAX, 3.2 * log2(1 + passed / 0.004))
            y += _LINE * (len(self._label(row)) - 1)  # A label grows upward from its row.
            yield round(y)
            y += _ROW + (0 if isinstance(row, Arrow) and not row.is_offending else 6)
            before = row.end if isinstance(row, Band) else row.time

    def _names_at(self, y: int) -> Iterator[str]:
        for node, x in self._x.items():
            width = max(64, round(len(node) * 8) + 24)
            yield _rect("box", x - width // 2, y, width, _HEAD - 6, 6)
            yield _text("name", x, y + 19, node)

    def _lines(self) -> Iterator[str]:
        """Yield the SVG elements of each node's vertical line, with one segment per role."""
        for node, x in self._x.items():
            role: Role = self._timeline.roles.get(node, "absent")
            start = self._top - 10
            for row, y in zip(self._timeline.rows, self._at, strict=True):
                if node in row.roles and row.roles[node] != role:
                    yield self._piece(x, start, y, role)
                    role = row.roles[node]
                    start = y
            yield self._piece(x, start, self._bottom, role)

    def _piece(self, x: int, start: int, end: int, role: Role) -> str:
        if role in ("absent", "down", "paused"):
            return _path(role, f"M{x} {start}V{end}")
        width = 9 if role == "leader" else 7
        return _rect(role, x - width / 2, start, width, max(0, end - start))

    def _row(self, row: Row, y: int) -> Iterator[str]:
        # A trace file stores microseconds. Without the same rounding here, a diagram drawn from memory could
        # show a frame one millisecond apart from the report, which is made from the file.
        stored_time = round(row.time, 6)
        if isinstance(row, Arrow) and row.is_offending:
            above = _LINE * (len(self._label(row)) - 1)
            yield _rect("offending", 4, y - 15 - above, self._width - 8, _ROW + _SLOPE - 4 + above, 6)
        yield _text("time", _GUTTER - 12, y + 4, f"{stored_time - self._time_origin:.3f}")
        match row:
            case Arrow():
                yield from self._arrow(row, y)
            case Band():
                yield from self._band(row, y)
            case NodeEvent():
                yield from self._badge(self._x[row.node], y, row.text, f"event {row.tone}")
            case Note():
                yield _path(f"rule {row.tone}", f"M{_GUTTER} {y}H{self._width - 16}")
                yield from self._plate(row, self._note_x, y, 0, row.tone)
            case _:
                pass
        for node, text in row.badges.items():
            yield from self._badge(self._x[node], y, text, "chip")

    def _arrow(self, row: Arrow, y: int) -> Iterator[str]:
        start = self._x[row.source]
        end = self._x[row.target]
        lost = row.fate == "dropped"
        tone = row.tone
        direction = 1 if end >= start else -1
        if start == end:
            end = start + 60
        x1 = start + 5 * direction
        x2, y2 = end - 6 * direction, float(y + _SLOPE)
        if lost:
            x2, y2 = round((x1 + x2) / 2), y + _SLOPE / 2
        broken = "" if row.fate == "passed" else " broken"
        yield f'<g class="msg"><title>{_escaped(row.about)}</title>'
        yield _path(f"arrow {tone}{broken}", f"M{x1} {y}L{x2} {y2}")
        if lost:
            yield _path("cross", f"M{x2 - 5} {y2 - 5}l10 10m0 -10l-10 10")
        else:
            yield _path(f"head {tone}", f"M{x2 + direction} {y2}l{-9 * direction} -5v10z")
        middle = self._label_x(row)
        slope = _SLOPE * abs(middle - start) / max(1, abs(end - start))
        angle = degrees(atan2(y2 - y, x2 - x1)) if direction > 0 else degrees(atan2(y - y2, x1 - x2))
        yield f'<g transform="rotate({angle:.1f} {middle:.0f} {y + slope:.1f})">'
        kind = "label middle" if row.is_offending else f"label middle {tone}"  # Pale text would fade on red.
        yield from _stacked(kind, middle, y + slope - 4.5, self._label(row))
        yield "</g></g>"

    def _label(self, row: Row) -> list[str]:
        """Return the lines of a row's label. A long one is wrapped, because any field may decide a failure."""
        width = _PLATE_CHARACTERS
        match row:
            case Arrow():
                text = row.text if row.fate == "passed" else f"{row.text} · {row.fate}"
                width = max(8, int((self._lane - 26 - self._badge_width(row)) / _CHARACTER_WIDTH))
            case Band() if row.end - row.time >= 0.05:
                text = f"{row.text}, {row.end - row.time:.1f} s"
            case Band() | Note():
                text = row.text
            case _:
                text = ""
        parts = shortened(text, _LABEL_CHARACTERS_MAX).splitlines()
        return [line for part in parts for line in wrap(part, width, break_on_hyphens=False)] or [""]

    def _label_x(self, row: Arrow) -> float:
        """Return the middle of an arrow's label, which is in the lane next to the sender."""
        direction = 1 if self._x[row.target] >= self._x[row.source] else -1
        return self._x[row.source] + direction * (self._lane + self._badge_width(row)) / 2

    def _badge_width(self, row: Arrow) -> float:
        """Return the width in pixels that the sender's badge takes from the arrow's label."""
        text = row.badges.get(row.source, "")
        return len(text) * 3.4 + 4 if text else 0

    def _band(self, row: Band, y: int) -> Iterator[str]:
        positions = [self._x[node] for group in row.groups for node in group]
        left, right = min(positions), max(positions)
        return self._plate(row, (left + right) / 2, y, (right - left) / 2 + _OVERHANG, "quiet")

    def _plate(self, row: Row, middle: float, y: int, half_min: float, tone: str) -> Iterator[str]:
        """Yield a row's label on a rounded background that extends at least `half_min` pixels to each side."""
        lines = self._label(row)
        half = max(half_min, max(map(len, lines)) * _CHARACTER_WIDTH / 2 + 22)
        middle = max(min(middle, self._width - half), _GUTTER + half)
        above = _LINE * (len(lines) - 1)
        yield _rect("band", middle - half, y - 11 - above, 2 * half, 22 + above, 11)
        yield from _stacked(f"label middle {tone} inband", middle, y + 4, lines)

    def _badge(self, x: int, y: int, text: str, kind: str) -> Iterator[str]:
        width = round(len(text) * 6.6 + 16)
        left = min(max(_GUTTER, x - width // 2), self._width - width - 4)
        yield _rect(kind, left, y - 10, width, 20, 10)
        yield _text(f"{kind} chiptext", left + width / 2, y + 4, text)


def _opening(width: int, height: int, more: str = "") -> str:
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" '
        f'width="{width}" height="{height}" {more}'
        'font-family="ui-sans-serif, system-ui, -apple-system, sans-serif" font-size="12">'
    )


def _text(kind: str, x: float, y: float, text: str) -> str:
    return f'<text class="{kind}" x="{x:g}" y="{y:g}">{_escaped(text)}</text>'


def _stacked(kind: str, x: float, bottom: float, lines: list[str]) -> Iterator[str]:
    return (_text(kind, x, bottom + _LINE * at, line) for at, line in enumerate(lines, 1 - len(lines)))


def _rect(kind: str, x: float, y: float, width: float, height: float, radius: int = 0) -> str:
    corners = f' rx="{radius}"' if radius else ""
    return f'<rect class="{kind}" x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}"{corners}/>'


def _path(kind: str, path: str) -> str:
    return f'<path class="{kind}" d="{path}"/>'


def _escaped(text: str) -> str:
    """Escape text for XML, replacing unprintable characters with a dot."""
    return escape("".join(c if c.isprintable() or c == "\n" else "·" for c in text))


class _Legend:
    """A diagram's legend, limited to the colors in use and wrapped to the diagram's width."""

    def __init__(self, width: int, kinds: set[str]) -> None:
        self._items = [item for item in LEGEND if item[1] in kinds]
        self._positions: list[tuple[int, int]] = []
        x = _GUTTER - 40
        y = 0
        for _, _, text in self._items:
            size = 34 + round(len(text) * _CHARACTER_WIDTH) + 18
            if x + size > width - 10:
                x = _GUTTER - 40
                y = y + 20
            self._positions.append((x, y))
            x += size
        self.height = y + 26

    def parts(self, top: int) -> Iterator[str]:
        for (shape, kind, text), (x, y) in zip(self._items, self._positions, strict=True):
            at = top + y
            if shape == "line":
                yield _rect(kind, x, at - 3, 24, 7)
            elif shape == "thin":
                yield _path(kind, f"M{x} {at}h24")
            else:
                yield _path(f"arrow {kind}", f"M{x} {at}h20") + _path(
                    f"head {kind}", f"M{x + 25} {at}l-9 -5v10z"
                )
            yield _text("soft", x + 31, at + 4, text)

"""Draws the benchmark results as an SVG bar chart that suits both light and dark backgrounds."""

from __future__ import annotations

from collections.abc import Mapping
from html import escape
from typing import Final, TypedDict

from bench.systems import CASTY

WIDTH: Final = 800
COLUMNS: Final = 2
GAP: Final = 40
NAMES: Final = 84
"""The width in pixels of the system names to the left of the bars."""
VALUES: Final = 165
"""The width in pixels reserved for the label to the right of the longest bar."""
ROW: Final = 19
TITLE: Final = 26

STYLE: Final = """\
:root{--ink:#1f2937;--soft:#6b7280;--bar:#c3cbd6;--ours:#2563eb}
@media (prefers-color-scheme:dark){:root{--ink:#e6edf3;--soft:#98a2b0;--bar:#4b5666;--ours:#6ea8ff}}
text{fill:var(--ink)}
.title{font-weight:600;font-size:14px}
.soft{fill:var(--soft);font-size:12px}
.name{text-anchor:end}
.ours{font-weight:600}
rect{fill:var(--bar)}
rect.ours{fill:var(--ours)}
"""


class Bar(TypedDict):
    """The published result of one workload on one system. Times are formatted with their units."""

    rate: float
    median: str
    p99: str
    leader: str
    """The leader's CPU time per operation, or an empty string if there is no leader."""


class Section(TypedDict):
    """The published results of one benchmark group."""

    panels: dict[str, dict[str, Bar]]
    """The results by workload title, and then by system name."""
    figures: dict[str, str]
    notes: list[str]


def chart_of(sections: Mapping[str, Section]) -> str:
    """Return an SVG chart with a panel per workload and a throughput bar per system, followed by the notes.

    Workloads that were measured on only one system are omitted.
    """
    shown = [
        (title, dict(sorted(bars.items(), key=lambda bar: -bar[1]["rate"])))
        for section in sections.values()
        for title, bars in section["panels"].items()
        if len(bars) > 1
    ]
    width = (WIDTH - GAP * (COLUMNS - 1)) // COLUMNS
    parts: list[str] = []
    top = 0
    for at in range(0, len(shown), COLUMNS):
        row = shown[at : at + COLUMNS]
        for column, (title, bars) in enumerate(row):
            parts += _panel(title, bars, column * (width + GAP), top, width)
        top += TITLE + ROW * max(len(bars) for _, bars in row) + 18
    for note in dict.fromkeys(note for section in sections.values() for note in section["notes"]):
        top += 16
        parts.append(f'<text class="soft" x="0" y="{top - 8}">{escape(note)}</text>')
    described = "; ".join(
        f"{title}: " + ", ".join(f"{name} {_label(bar)}" for name, bar in bars.items()) for title, bars in shown
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top}" width="{WIDTH}" height="{top}" '
        'role="img" aria-labelledby="t d" font-family="ui-sans-serif, system-ui, -apple-system, sans-serif" '
        f'font-size="13">\n<title id="t">Operations a second</title><desc id="d">{escape(described)}</desc>\n'
        f"<style>\n{STYLE}</style>\n" + "\n".join(parts) + "\n</svg>\n"
    )


def _panel(title: str, bars: Mapping[str, Bar], left: int, top: int, width: int) -> list[str]:
    scale = (width - NAMES - VALUES) / max(bar["rate"] for bar in bars.values())
    parts = [f'<text class="title" x="{left}" y="{top + 14}">{escape(title)}</text>']
    for at, (name, bar) in enumerate(bars.items()):
        y = top + TITLE + at * ROW
        ours = " ours" if name == CASTY.name else ""
        start = left + NAMES
        length = max(bar["rate"] * scale, 1)
        height = ROW - 5
        parts += [
            f'<text class="name{ours}" x="{start - 8}" y="{y + 11}">{escape(name)}</text>',
            f'<rect class="{ours.strip()}" x="{start}" y="{y}" width="{length:.1f}" height="{height}" rx="2"/>',
            f'<text class="soft{ours}" x="{start + length + 6:.1f}" y="{y + 11}">{_label(bar)}</text>',
        ]
    return parts


def _label(bar: Bar) -> str:
    return f"{rounded(bar['rate'])}/s" + (f" · p99 {bar['p99']}" if bar["p99"] else "")


def rounded(rate: float) -> str:
    """Format a rate with two significant digits, because further digits would be noise."""
    return f"{float(f'{rate:.2g}'):,.0f}"

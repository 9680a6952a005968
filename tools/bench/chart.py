"""Draws the benchmark results as an SVG bar chart that suits both light and dark backgrounds."""

from __future__ import annotations

import math
from collections.abc import Mapping
from html import escape
from typing import Final, TypedDict

from bench.embedded import GROUP as EMBEDDED
from bench.systems import CASTY

WIDTH: Final = 800
COLUMNS: Final = 2
GAP: Final = 40
NAMES: Final = 96
"""The width in pixels of the system names to the left of the bars."""
VALUES: Final = 165
"""The width in pixels reserved for the label to the right of the longest bar."""
ROW: Final = 19
TITLE: Final = 26
WORKLOAD_NAMES: Final = 270
"""The width in pixels of the workload names to the left of the embedded ratios."""
RATIO_VALUES: Final = 76
"""The width in pixels reserved for a label on each side of a peer's ratio bars."""

STYLE: Final = """\
:root{--ink:#1f2937;--soft:#6b7280;--bar:#c3cbd6;--ours:#2563eb;--worse:#c2570c}
@media (prefers-color-scheme:dark){
:root{--ink:#e6edf3;--soft:#98a2b0;--bar:#4b5666;--ours:#6ea8ff;--worse:#f0a05a}
}
text{fill:var(--ink)}
.title{font-weight:600;font-size:14px}
.soft{fill:var(--soft);font-size:12px}
.name{text-anchor:end}
.ours{font-weight:600}
rect{fill:var(--bar)}
rect.ours{fill:var(--ours)}
rect.worse{fill:var(--worse)}
line{stroke:var(--soft)}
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

    Workloads that were measured on only one system are omitted. The `embedded` group measures ratios of CPU
    time instead of throughput, so it gets a panel of its own at the top. Casty's bar is orange wherever a peer
    is faster.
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
    ratios = _ratios_of(sections[EMBEDDED]) if EMBEDDED in sections else {}
    if ratios:
        parts, top = _ratio_panel(ratios)
    for at in range(0, len(shown), COLUMNS):
        row = shown[at : at + COLUMNS]
        for column, (title, bars) in enumerate(row):
            parts += _panel(title, bars, column * (width + GAP), top, width)
        top += TITLE + ROW * max(len(bars) for _, bars in row) + 18
    for note in dict.fromkeys(note for section in sections.values() for note in section["notes"]):
        top += 16
        parts.append(f'<text class="soft" x="0" y="{top - 8}">{escape(note)}</text>')
    descriptions = [
        f"embedded, {workload}: {_ratio_label(ratio)} CPU time than {peer}"
        for peer, by_workload in ratios.items()
        for workload, ratio in by_workload.items()
    ]
    descriptions += [
        f"{title}: " + ", ".join(f"{name} {_label(bar)}" for name, bar in bars.items()) for title, bars in shown
    ]
    described = "; ".join(descriptions)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top}" width="{WIDTH}" height="{top}" '
        'role="img" aria-labelledby="t d" font-family="ui-sans-serif, system-ui, -apple-system, sans-serif" '
        f'font-size="13">\n<title id="t">Benchmark results</title><desc id="d">{escape(described)}</desc>\n'
        f"<style>\n{STYLE}</style>\n" + "\n".join(parts) + "\n</svg>\n"
    )


def _panel(title: str, bars: Mapping[str, Bar], left: int, top: int, width: int) -> list[str]:
    scale = (width - NAMES - VALUES) / max(bar["rate"] for bar in bars.values())
    parts = [f'<text class="title" x="{left}" y="{top + 14}">{escape(title)}</text>']
    for at, (name, bar) in enumerate(bars.items()):
        y = top + TITLE + at * ROW
        ours = " ours" if name == CASTY.name else ""
        # The bars are sorted, so a peer is faster unless Casty comes first.
        style = "worse" if ours and at > 0 else ours.strip()
        start = left + NAMES
        length = max(bar["rate"] * scale, 1)
        height = ROW - 5
        parts += [
            f'<text class="name{ours}" x="{start - 8}" y="{y + 11}">{escape(name)}</text>',
            f'<rect class="{style}" x="{start}" y="{y}" width="{length:.1f}" height="{height}" rx="2"/>',
            f'<text class="soft{ours}" x="{start + length + 6:.1f}" y="{y + 11}">{_label(bar)}</text>',
        ]
    return parts


def _ratios_of(section: Section) -> dict[str, dict[str, float]]:
    """Return Casty's CPU time as a multiple of each peer's, by peer and then by workload."""
    ratios: dict[str, dict[str, float]] = {}
    for title, value in section["figures"].items():
        workload, peer = title.split(": against ")
        ratios.setdefault(peer, {})[workload] = float(value.removesuffix(" ×").replace(",", ""))
    return ratios


def _ratio_panel(ratios: Mapping[str, Mapping[str, float]]) -> tuple[list[str], int]:
    """Draw a row per workload and a column per peer, and return the SVG elements and their height in pixels.

    A bar points left if Casty needs more CPU time than the peer, and right if it needs less. The scale is
    logarithmic, so that "5× more" and "5× less" are equally long.
    """
    workloads = list(dict.fromkeys(workload for column in ratios.values() for workload in column))
    logarithms = [math.log(ratio) for column in ratios.values() for ratio in column.values()]
    # Leave room for a factor of two on each side, so that the scale exists even if every ratio is 1.
    lowest = min(*logarithms, -math.log(2))
    highest = max(*logarithms, math.log(2))
    width = (WIDTH - WORKLOAD_NAMES) / len(ratios)
    scale = (width - 2 * RATIO_VALUES) / (highest - lowest)
    top = TITLE + ROW
    bottom = top + ROW * len(workloads)

    parts = ['<text class="title" x="0" y="14">embedded mode: the CPU time that Casty needs (log scale)</text>']
    for row, workload in enumerate(workloads):
        y = top + row * ROW + 11
        parts.append(f'<text class="name" x="{WORKLOAD_NAMES}" y="{y}">{escape(workload)}</text>')
    for column, (peer, by_workload) in enumerate(ratios.items()):
        axis = WORKLOAD_NAMES + column * width + RATIO_VALUES + highest * scale
        heading = f"against {escape(peer)}"
        parts.append(f'<text text-anchor="middle" x="{axis:.1f}" y="{top - 8}">{heading}</text>')
        for workload, ratio in by_workload.items():
            parts += _ratio_bar(ratio, axis, top + workloads.index(workload) * ROW, scale)
        parts.append(f'<line x1="{axis:.1f}" y1="{top - 3}" x2="{axis:.1f}" y2="{bottom - 2}"/>')
    return parts, bottom + 18


def _ratio_bar(ratio: float, axis: float, y: int, scale: float) -> list[str]:
    end = axis - math.log(ratio) * scale
    if ratio > 1:
        style = "worse"
        position = f'x="{end - 6:.1f}" text-anchor="end"'
    else:
        style = "ours"
        position = f'x="{end + 6:.1f}"'
    size = f'width="{abs(end - axis):.1f}" height="{ROW - 5}"'
    return [
        f'<rect class="{style}" x="{min(axis, end):.1f}" y="{y}" {size} rx="2"/>',
        f'<text class="soft" {position} y="{y + 11}">{_ratio_label(ratio)}</text>',
    ]


def _ratio_label(ratio: float) -> str:
    factor = float(f"{max(ratio, 1 / ratio):.2g}")
    return f"{factor:,g}× {'more' if ratio > 1 else 'less'}"


def _label(bar: Bar) -> str:
    return f"{rounded(bar['rate'])}/s" + (f" · p99 {bar['p99']}" if bar["p99"] else "")


def rounded(rate: float) -> str:
    """Format a rate with two significant digits, because further digits would be noise."""
    return f"{float(f'{rate:.2g}'):,.0f}"

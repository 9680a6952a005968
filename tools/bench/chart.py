"""The results as an SVG picture, on a light and on a dark background.

The picture also holds its figures as JSON, so that a run of one group can keep the other groups.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from html import escape, unescape
from typing import Final, TypedDict

from bench.compare import GROUPS
from bench.results import Result
from bench.systems import CASTY, LEAST
from bench.table import title_of

WIDTH: Final = 800
COLUMNS: Final = 2
GAP: Final = 40
NAMES: Final = 84
"""The width of the names on the left of the bars."""
VALUES: Final = 62
"""The width of the figures on the right of the longest bar."""
ROW: Final = 19
TITLE: Final = 26
SHOWN: Final = (
    "transfer",
    "transfer_among_ten",
    "checkout",
    "add",
    "add_by_clients",
    "query",
    "send",
    "ask",
    "spawn",
    "append",
)
"""The operations that other projects have, too."""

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


class Section(TypedDict):
    """What the picture shows of one group."""

    panels: dict[str, dict[str, float]]
    """Operations a second, by the title of the operation and the name of the system."""
    notes: list[str]


def sections_of(results: Sequence[Result], notes_of: Callable[[str], list[str]]) -> dict[str, Section]:
    """By group. The least work is shown only where nothing else is compared: it would make other bars short."""
    sections: dict[str, Section] = {}
    for result in results:
        if result.work in SHOWN:
            section = sections.setdefault(result.group, Section(panels={}, notes=notes_of(result.group)))
            section["panels"][title_of(result)] = {
                name: round(result.rate(name).median) for name in _names(result)
            }
    return sections


def sections_in(chart: str) -> dict[str, Section]:
    """What a picture of `chart_of` shows. Empty for any other text."""
    found = re.search(r'<metadata id="sections">(.*)</metadata>', chart)
    return json.loads(unescape(found[1])) if found else {}


def chart_of(sections: Mapping[str, Section]) -> str:
    """A bar for each system, as long as its operations a second. The notes are lines below all bars."""
    ordered = {group: sections[group] for group in GROUPS if group in sections}
    shown = [panel for section in ordered.values() for panel in section["panels"].items()]
    width = (WIDTH - GAP * (COLUMNS - 1)) // COLUMNS
    parts: list[str] = []
    top = 0
    for at in range(0, len(shown), COLUMNS):
        row = shown[at : at + COLUMNS]
        for column, (title, rates) in enumerate(row):
            parts += _panel(title, rates, column * (width + GAP), top, width)
        top += TITLE + ROW * max(len(rates) for _, rates in row) + 18
    for note in dict.fromkeys(note for section in ordered.values() for note in section["notes"]):
        top += 16
        parts.append(f'<text class="soft" x="0" y="{top - 8}">{escape(note)}</text>')
    described = "; ".join(
        f"{title}: " + ", ".join(f"{name} {rounded(rate)}" for name, rate in rates.items())
        for title, rates in shown
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {top}" width="{WIDTH}" height="{top}" '
        'role="img" aria-labelledby="t d" font-family="ui-sans-serif, system-ui, -apple-system, sans-serif" '
        f'font-size="13">\n<title id="t">Operations a second</title><desc id="d">{escape(described)}</desc>\n'
        f'<metadata id="sections">{escape(json.dumps(ordered), quote=False)}</metadata>\n'
        f"<style>\n{STYLE}</style>\n" + "\n".join(parts) + "\n</svg>\n"
    )


def _panel(title: str, rates: Mapping[str, float], left: int, top: int, width: int) -> list[str]:
    scale = (width - NAMES - VALUES) / max(rates.values())
    parts = [f'<text class="title" x="{left}" y="{top + 14}">{escape(title)}</text>']
    for at, (name, rate) in enumerate(rates.items()):
        y = top + TITLE + at * ROW
        ours = " ours" if name == CASTY.name else ""
        start, length, height = left + NAMES, max(rate * scale, 1), ROW - 5
        parts += [
            f'<text class="name{ours}" x="{start - 8}" y="{y + 11}">{escape(name)}</text>',
            f'<rect class="{ours.strip()}" x="{start}" y="{y}" width="{length:.1f}" height="{height}" rx="2"/>',
            f'<text class="soft{ours}" x="{start + length + 6:.1f}" y="{y + 11}">{rounded(rate)}</text>',
        ]
    return parts


def _names(result: Result) -> list[str]:
    """The fastest first."""
    peers = [name for name in result.samples if name not in (CASTY.name, LEAST.name)]
    names = [name for name in result.samples if name != LEAST.name or not peers]
    return sorted(names, key=lambda name: -result.rate(name).median)


def rounded(rate: float) -> str:
    """With two digits, because more would only be noise."""
    return f"{float(f'{rate:.2g}'):,.0f}"

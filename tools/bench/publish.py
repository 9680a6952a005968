"""Store the published results, and generate the README chart and the numbers in the manual from them."""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from bench.chart import Bar, Section, rounded, write_chart
from bench.results import Figure, Result
from bench.systems import BASELINE, CASTY, ROOT
from bench.table import format_duration, title_of

RESULTS: Final = "tools/bench/published.json"
CHART: Final = "casty/docs/figures/speed.svg"
PAGE: Final = "casty/docs/reference/performance.md"
BLOCK: Final = re.compile(r"(<!-- bench: ([a-z ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
"""A generated block in a manual page. Its marker names a table kind from `block_of`, followed by groups."""


def section_of(
    results: Sequence[Result],
    figures: Sequence[Figure],
    notes: list[str],
    *,
    is_baseline_identical: bool = False,
) -> Section:
    """Return a group's results in their published form. The ratios to an identical baseline are its noise."""
    panels = {
        title_of(result): {name: _bar_of(result, name) for name in result.samples if name != BASELINE.name}
        for result in results
    }
    values = {
        each.title: f"{float(f'{each.value:.3g}'):,g} {each.unit}" for each in figures if each.value is not None
    }
    section = Section(panels=panels, figures=values, notes=notes)
    if is_baseline_identical and (noise := noise_of(results)):
        section["noise"] = noise
    return section


def noise_of(results: Sequence[Result]) -> dict[str, float]:
    """Return the median ratio of Casty's throughput to the baseline's, by workload title."""
    return {
        title_of(result): round(result.ratio(CASTY.name, BASELINE.name).median, 3)
        for result in results
        if CASTY.name in result.samples and BASELINE.name in result.samples
    }


def describe_noise(ratios: Collection[float]) -> str:
    """Summarize the workloads' ratios to an identical checkout in one sentence."""
    return (
        f"Noise: against an identical checkout in the same run, the ratios of {len(ratios)} workloads "
        f"ranged from {min(ratios):.2f} to {max(ratios):.2f}, with a median of {statistics.median(ratios):.2f}."
    )


def _bar_of(result: Result, name: str) -> Bar:
    return Bar(
        rate=round(result.rate(name).median, 1),
        median=format_duration(result.duration(name), 2),
        p99=""
        if result.group == "local"
        else format_duration(result.percentile(name, 99), 2),  # it times only batches
        leader=format_duration(cpu, 2) if (cpu := result.cpu(name).get("leader")) else "",
    )


def publish(measured: Mapping[str, Section], root: Path = ROOT) -> None:
    """Merge the measured groups into `published.json`, and regenerate the chart and the manual's tables."""
    sections: dict[str, Section] = json.loads((root / RESULTS).read_text(encoding="utf-8")) | measured
    for page in (root / PAGE, root / CAPACITY_PAGE):
        text = BLOCK.sub(
            lambda found: found[1] + "".join(f"{line}\n" for line in block_of(found[2], sections)) + found[3],
            page.read_text(encoding="utf-8"),
        )
        page.write_text(text, encoding="utf-8")
    (root / RESULTS).write_text(json.dumps(sections, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    write_chart(sections, root / CHART)


def block_of(marker: str, sections: Mapping[str, Section]) -> Iterator[str]:
    kind, *groups = marker.split()
    yield ""
    table = {"rates": _rates, "figures": _figures, "grid": _grid}[kind]
    yield from table([sections[each] for each in groups])
    yield ""


def _rates(sections: Sequence[Section]) -> Iterator[str]:
    """Yield a table of Casty's results beside those of the other systems, and the notes on how they ran."""
    yield "| workload | ops/s | median latency | p99 latency | leader CPU per op | other systems (ops/s) |"
    yield "|---|---|---|---|---|---|"
    for section in sections:
        for title, bars in section["panels"].items():
            ours = bars[CASTY.name]
            others = [f"{name} {rounded(bar['rate'])}" for name, bar in bars.items() if name != CASTY.name]
            cells = (title, rounded(ours["rate"]), ours["median"], ours["p99"], ours["leader"])
            yield f"| {' | '.join(cells)} | {'<br>'.join(others)} |"
    setup, *peer_notes = dict.fromkeys(note for section in sections for note in section["notes"])
    yield ""
    yield f"{setup}."
    if ratios := [ratio for section in sections for ratio in section.get("noise", {}).values()]:
        yield describe_noise(ratios)
    yield ""
    yield from (f"- {note}." for note in peer_notes)


def _figures(sections: Sequence[Section]) -> Iterator[str]:
    yield "| measurement | result |"
    yield "|---|---|"
    for section in sections:
        yield from (f"| {title} | {value} |" for title, value in section["figures"].items())


def _grid(sections: Sequence[Section]) -> Iterator[str]:
    """Yield the lines of a table for figures whose titles have the form "row: column"."""
    rows: dict[str, dict[str, str]] = {}
    for section in sections:
        for title, value in section["figures"].items():
            row, _, column = title.rpartition(": ")
            rows.setdefault(row, {})[column] = value
    columns = dict.fromkeys(column for cells in rows.values() for column in cells)
    yield f"| workload | {' | '.join(columns)} |"
    yield "|---" * (1 + len(columns)) + "|"
    for row, cells in rows.items():
        yield f"| {row} | {' | '.join(cells.get(column, 'not measured') for column in columns)} |"

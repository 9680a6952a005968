"""Store the published results, and generate the README chart and the numbers in the manual from them."""

import json
import re
import statistics
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Final

from bench.chart import Bar, Section, rounded, write_chart
from bench.results import Figure, Result
from bench.systems import BASELINE, CASTY, ROOT
from bench.table import format_duration, title_of

RESULTS: Final = "tools/bench/published.json"
CHART: Final = "casty/docs/figures/speed.svg"
PAGE: Final = "casty/docs/reference/performance.md"
COSTS_PAGE: Final = "tools/bench/sweep/costs.md"
"""The results of the group `sweep`, which matter to contributors more than to users."""
PAGES: Final = (PAGE, COSTS_PAGE)
TABULATED: Final = ("client", "local", "remote", "log", "topics", "tpcc", "sweep", "sizes", "failover", "large")
"""The groups whose results are stored in `RESULTS`, and shown in `PAGES`. `overload` has only a chart."""
BLOCK: Final = re.compile(r"(<!-- bench: ([a-z ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
"""A generated block in a manual page. Its marker names a table kind from `block_of`, followed by groups."""
SWEEP_ROW: Final = re.compile(r"(.+) \((\w+)\), ([\d,]+) items")
"""The title of a row of the sweep: its feature, its interface and its usual size."""
WORKLOAD: Final = re.compile(r"(.+), (\d+) at a time")
"""The title of a workload that states its number of concurrent calls."""
SELF_CHECK: Final = re.compile(r"against reading and indexing|records decoded|without imports")
"""Part of the title of a figure that only checks a benchmark's target. The manual omits these figures."""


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
    sections: dict[str, Section] = json.loads((root / RESULTS).read_text(encoding="utf-8"))
    sections |= {group: section for group, section in measured.items() if group in TABULATED}
    for name in PAGES:
        page = root / name
        page.write_text(with_tables(page.read_text(encoding="utf-8"), sections), encoding="utf-8")
    (root / RESULTS).write_text(json.dumps(sections, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    write_chart(sections, root / CHART)


def with_tables(page: str, sections: Mapping[str, Section]) -> str:
    """Return the text of a page, with each generated block rewritten from the results."""
    return BLOCK.sub(
        lambda found: found[1] + "".join(f"{line}\n" for line in block_of(found[2], sections)) + found[3], page
    )


def block_of(marker: str, sections: Mapping[str, Section]) -> Iterator[str]:
    kind, *groups = marker.split()
    yield ""
    table = {"rates": _rates, "figures": _figures, "features": _features, "machines": _machines}[kind]
    yield from table([sections[each] for each in groups])
    yield ""


def _rates(sections: Sequence[Section]) -> Iterator[str]:
    """Yield a table of Casty's results beside those of the other systems, and the notes on how they ran."""
    yield "| workload | callers | ops/s | latency (median, p99) | leader CPU per op | other systems (ops/s) |"
    yield "|---|---|---|---|---|---|"
    for section in sections:
        for title, bars in section["panels"].items():
            ours = bars[CASTY.name]
            others = [f"{name} {rounded(bar['rate'])}" for name, bar in bars.items() if name != CASTY.name]
            found = WORKLOAD.fullmatch(title)
            workload = found.groups() if found else (title, "")
            latency = ", ".join(filter(None, (ours["median"], ours["p99"])))
            cells = (*workload, rounded(ours["rate"]), latency, ours["leader"])
            yield f"| {' | '.join(cells)} | {'<br>'.join(others)} |"
    setup, *peer_notes = dict.fromkeys(note for section in sections for note in section["notes"])
    yield ""
    yield f"{setup}."
    if ratios := [ratio for section in sections for ratio in section.get("noise", {}).values()]:
        yield describe_noise(ratios)
    yield ""
    for note in peer_notes:
        _, _, machine = note.partition(" ran on ")
        is_same_machine = bool(machine) and setup.endswith(machine)
        if not is_same_machine:
            yield f"- {note}."


def _machines(sections: Sequence[Section]) -> Iterator[str]:
    """Yield one sentence for each machine on which the groups ran."""
    groups: dict[str, list[str]] = {}
    for section in sections:
        for note in section["notes"]:
            group, _, machine = note.removeprefix("The group ").partition(" ran on ")
            groups.setdefault(machine, []).append(group)
    for machine, names in groups.items():
        yield f"{', '.join(names)} ran on {machine}."


def _figures(sections: Sequence[Section]) -> Iterator[str]:
    """Yield a table in which adjacent figures with titles of the form "subject: quantity" share a row."""
    yield "| measurement | result |"
    yield "|---|---|"
    figures = [figure for section in sections for figure in section["figures"].items()]
    shown = [(title, value) for title, value in figures if not SELF_CHECK.search(title)]
    for subject, group in groupby(shown, lambda figure: figure[0].partition(": ")[0]):
        results = (f"{title}: {value}".removeprefix(f"{subject}: ").strip() for title, value in group)
        yield f"| {subject} | {'<br>'.join(results)} |"


def _rows_of(sections: Sequence[Section]) -> dict[str, dict[str, str]]:
    """Return figures whose titles have the form "row: column", by row and column."""
    rows: dict[str, dict[str, str]] = {}
    for section in sections:
        for title, value in section["figures"].items():
            row, _, column = title.rpartition(": ")
            rows.setdefault(row, {})[column] = value
    return rows


def _features(sections: Sequence[Section]) -> Iterator[str]:
    """Yield the sweep as two tables: one of the features, and one of the commands."""
    features: dict[str, dict[str, dict[str, str]]] = {}
    commands: list[str] = []
    for title, cells in _rows_of(sections).items():
        found = SWEEP_ROW.fullmatch(title)
        if not found:
            raise ValueError(f"the row {title!r} is not titled 'feature (interface), N items'")
        feature, interface, size = found.groups()
        if interface == "command":
            seconds = _number(cells["per item"]) * _number(size) / 1e6
            commands.append(f"| `{feature}` ({size}) | {seconds:.2f} | {_number(cells['growth']):.1f} |")
        else:
            features.setdefault(f"{feature} ({size})", {})[interface] = cells
    yield "| µs per item (items) | asyncio | blocking | largest growth |"
    yield "|---|---|---|---|"
    for feature, row in features.items():
        costs = {interface: cells["per item"].removesuffix(" µs") for interface, cells in row.items()}
        blocking = costs.pop("blocking", "")
        growth = max(_number(cells["growth"]) for cells in row.values())
        yield f"| {feature} | {_range_of(costs.values())} | {blocking} | {growth:.1f} |"
    yield ""
    yield "| command (items) | seconds per run | growth |"
    yield "|---|---|---|"
    yield from commands


def _range_of(figures: Collection[str]) -> str:
    """Return the lowest and the highest figure, such as "20-1,500", or one figure if they are equal."""
    ordered = sorted(figures, key=_number)
    return "-".join(dict.fromkeys(ordered[:1] + ordered[-1:]))


def _number(figure: str) -> float:
    """Return the number in a published figure, such as "1,010 µs"."""
    return float(figure.split()[0].replace(",", ""))

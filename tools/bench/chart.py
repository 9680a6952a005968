"""Draws the README's chart: eight workloads, including those where another system is faster than Casty."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final, NotRequired, TypedDict

from bench.systems import CASTY

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PANELS: Final = {
    "TPC-C mix, 32 at a time": "Derived from TPC-C, 32 at a time",
    "TPC-C mix, 1 at a time": "Derived from TPC-C, 1 at a time",
    "transfer, 10 accounts, 64 at a time": "Transfers, 10 accounts, 64 at a time",
    "transfer, 1,000 accounts, 64 at a time": "Transfers, 1,000 accounts, 64 at a time",
    "checkout with a job, 64 at a time": "Checkouts with a job, 64 at a time",
    "transfer, 1,000 accounts, 1 at a time": "Transfers, 1,000 accounts, 1 at a time",
    "local ask": "Asks within one process, not durable",
    "query 1,000 counters, 64 at a time": "Queries, 64 at a time",
}
"""The title of each panel, by workload, row by row. The manual's tables have all workloads."""

# The background is transparent, so each color must be legible on both white and near-black.
TEXT_COLOR: Final = "#727b87"
PEER_COLOR: Final = "#8b949e80"
FASTEST_COLOR: Final = "#2f7bea"
SLOWER_COLOR: Final = "#d9690f"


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
    accelerator: bool
    """Whether Casty used its C accelerator."""
    notes: list[str]
    noise: NotRequired[dict[str, float]]
    """Casty's throughput divided by an identical checkout's, by workload title, if the run included one."""


def write_chart(sections: Mapping[str, Section], path: Path) -> None:
    """Draw the published results, and write the chart to `path` as SVG."""
    from matplotlib import rc_context

    # Text stays text, for screen readers. With fixed ids and no date, equal results give an equal file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "casty"}):
        draw(sections).savefig(path, format="svg", transparent=True, metadata={"Date": None})


def draw(sections: Mapping[str, Section]) -> Figure:
    """Return a figure with a panel for each workload in `PANELS`.

    A workload that was not measured, or only on Casty, has no panel.
    """
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    results = {workload: bars for section in sections.values() for workload, bars in section["panels"].items()}
    figure = Figure(figsize=(8.8, 5.8), layout="constrained")
    grid = figure.add_gridspec(4, 2, hspace=0.12)
    for position, (workload, title) in enumerate(PANELS.items()):
        bars = results.get(workload, {})
        if len(bars) > 1:
            _draw_panel(figure.add_subplot(grid[position]), title, bars)
    legend = figure.legend(
        handles=[
            Patch(color=FASTEST_COLOR, label="Casty is fastest"),
            Patch(color=SLOWER_COLOR, label="Casty is slower than another system"),
        ],
        title="Operations per second: longer is better. Each panel has its own scale, which starts at zero.",
        loc="outside lower center",
        ncols=2,
        frameon=False,
        labelcolor=TEXT_COLOR,
    )
    legend.get_title().set_color(TEXT_COLOR)
    return figure


def _draw_panel(axes: Axes, title: str, bars: Mapping[str, Bar]) -> None:
    """Draw a throughput bar for each system, with the fastest at the top."""
    names = sorted(bars, key=lambda name: bars[name]["rate"], reverse=True)
    rates = [bars[name]["rate"] for name in names]
    casty_color = FASTEST_COLOR if names[0] == CASTY.name else SLOWER_COLOR
    colors = [casty_color if name == CASTY.name else PEER_COLOR for name in names]

    drawn = axes.barh(names, rates, height=0.72, color=colors)
    axes.bar_label(drawn, [_label(bars[name]) for name in names], padding=4, color=TEXT_COLOR)
    axes.set_title(title, loc="left", size=10, weight="bold", color=TEXT_COLOR)
    # Leave room for the longest bar's label, and for three bars, so that bars are equally thick in all panels.
    axes.set_xlim(0, 1.9 * rates[0])
    axes.set_ylim(max(len(names), 3) - 0.5, -0.5)
    axes.set_xticks([])
    axes.set_frame_on(False)
    axes.tick_params(length=0, labelcolor=TEXT_COLOR)


def _label(bar: Bar) -> str:
    """Format a result's throughput, and its 99th-percentile latency if that was measured."""
    throughput = f"{rounded(bar['rate'])}/s"
    return f"{throughput} · p99 {bar['p99']}" if bar["p99"] else throughput


def rounded(rate: float) -> str:
    """Format a rate with two significant digits, because further digits would be noise."""
    return f"{float(f'{rate:.2g}'):,.0f}"

"""Draws the README's chart: six workloads, including those where another system is faster than Casty."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final, NotRequired, TypedDict

lazy from matplotlib import rc_context
lazy from matplotlib.axes import Axes
lazy from matplotlib.figure import Figure
lazy from matplotlib.patches import Patch

from bench.systems import CASTY

PANELS: Final = {
    "append_command, 64 at a time": "Raft appends, 64 at a time",
    "local ask": "Requests to a local actor",
    "echo 1,000 dataclasses, 1 at a time": "Round trips with 1,000 dataclasses",
    "echo 400 kB of JSON, 1 at a time": "Round trips with 400 kB of JSON",
    "transfer, 10 accounts, 64 at a time": "Transfers among 10 accounts, 64 at a time",
    "TPC-C mix, 32 at a time": "Derived from TPC-C, 32 at a time",
}
"""The title of each panel, by workload, row by row. The manual's tables have all workloads."""

LABELS: Final = {
    "Casty": "Casty",
    "etcd": "etcd",
    "gRPC": "gRPC",
    "Pykka": "Pykka",
    "PostgreSQL": "PostgreSQL",
    "PL/pgSQL": "PostgreSQL with\nstored functions",
}
"""The label of each system that the chart shows, by system name. The manual's tables have all systems."""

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
    notes: list[str]
    noise: NotRequired[dict[str, float]]
    """Casty's throughput divided by an identical checkout's, by workload title, if the run included one."""


def write_chart(sections: Mapping[str, Section], path: Path) -> None:
    """Draw the published results, and write the chart to `path` as SVG."""
    # Text stays text, for screen readers. With fixed ids and no date, equal results give an equal file.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "casty"}):
        draw(sections).savefig(path, format="svg", transparent=True, metadata={"Date": None})


def draw(sections: Mapping[str, Section]) -> Figure:
    """Return a figure with a panel for each workload in `PANELS`.

    A workload that was not measured, or only on Casty, has no panel.
    """
    results = {workload: bars for section in sections.values() for workload, bars in section["panels"].items()}
    figure = Figure(figsize=(8.8, 4.6), layout="constrained")
    # The panels in the last row have three bars, and the others have two.
    grid = figure.add_gridspec(3, 2, hspace=0.12, height_ratios=(2, 2, 3))
    for position, (workload, title) in enumerate(PANELS.items()):
        rates = {name: bar["rate"] for name, bar in results.get(workload, {}).items() if name in LABELS}
        if len(rates) > 1:
            _draw_panel(figure.add_subplot(grid[position]), title, rates)
    legend = figure.legend(
        handles=[
            Patch(color=FASTEST_COLOR, label="Casty is faster"),
            Patch(color=SLOWER_COLOR, label="Another system is faster"),
        ],
        title="Operations per second: longer is better. Each panel has its own scale, which starts at zero.",
        loc="outside lower center",
        ncols=2,
        frameon=False,
        labelcolor=TEXT_COLOR,
    )
    legend.get_title().set_color(TEXT_COLOR)
    return figure


def _draw_panel(axes: Axes, title: str, rates: Mapping[str, float]) -> None:
    """Draw a bar for each system's operations per second, with the fastest at the top."""
    names = sorted(rates, key=lambda name: rates[name], reverse=True)
    widths = [rates[name] for name in names]
    casty_color = FASTEST_COLOR if names[0] == CASTY.name else SLOWER_COLOR
    colors = [casty_color if name == CASTY.name else PEER_COLOR for name in names]

    bars = axes.barh([LABELS[name] for name in names], widths, height=0.72, color=colors)
    axes.bar_label(bars, [f"{rounded(width)}/s" for width in widths], padding=4, color=TEXT_COLOR)
    axes.set_title(title, loc="left", size=10, weight="bold", color=TEXT_COLOR)
    axes.set_xlim(0, 1.4 * widths[0])  # leaves room for the longest bar's label
    axes.set_ylim(len(names) - 0.5, -0.5)
    axes.set_xticks([])
    axes.set_frame_on(False)
    axes.tick_params(length=0, labelcolor=TEXT_COLOR)


def rounded(rate: float) -> str:
    """Format a rate with two significant digits, because further digits would be noise."""
    return f"{float(f'{rate:.2g}'):,.0f}"

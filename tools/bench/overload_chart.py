"""Plots the results of the open-loop benchmark for the manual. Requires matplotlib."""

from typing import Final

lazy from matplotlib.figure import Figure

from bench.overload import TIMEOUT_SECONDS, Curve
from bench.systems import ROOT

CHART: Final = ROOT / "casty" / "docs" / "figures" / "overload.png"


def plot(curve: Curve) -> None:
    """Write goodput and latency against offered load to `CHART`."""
    steps = curve.steps
    offered = [step.offered for step in steps]
    figure = Figure(figsize=(9, 3.4), layout="constrained")
    rates, latencies = figure.subplots(1, 2)

    rates.set_title("Outcomes (calls per second)")
    rates.plot(offered, [step.goodput for step in steps], "o-", label="answered (goodput)")
    rates.plot(offered, [step.rejected for step in steps], "s-", label="rejected, no effect")
    rates.plot(offered, [step.unknown for step in steps], "x-", label="outcome unknown")
    rates.axhline(curve.capacity, color="gray", linestyle="--", label="capacity")

    latencies.set_title("Latency of answered calls (ms)")
    latencies.plot(offered, [step.median_ms for step in steps], "o-", label="median")
    latencies.plot(offered, [step.p99_ms for step in steps], "s-", label="99th percentile")
    latencies.axhline(1000 * TIMEOUT_SECONDS, color="gray", linestyle="--", label="timeout")

    for axes in (rates, latencies):
        axes.set_xlabel("offered load (calls per second)")
        axes.set_xlim(left=0)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False)
    figure.savefig(CHART, dpi=130, metadata={"Software": None})

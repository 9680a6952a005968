"""Format benchmark results as a text table."""

from typing import Final

from bench.results import Result
from bench.systems import CASTY

TITLES: Final = {
    ("client", "transfer"): "transfer, 1,000 accounts",
    ("client", "transfer_among_ten"): "transfer, 10 accounts",
    ("client", "transfer_by_clients"): "transfer, a client for each call",
    ("client", "audit"): "query 1,000 accounts",
    ("client", "checkout"): "checkout with a job",
    ("client", "add"): "add to 1,000 counters",
    ("client", "add_by_clients"): "add, a client for each call",
    ("client", "query"): "query 1,000 counters",
    ("client", "observe"): "a change for 1,000 observers",
    ("local", "send"): "local send",
    ("local", "ask"): "local ask",
    ("local", "spawn"): "spawn, ask, stop",
    ("remote", "ask"): "remote ask",
    ("remote", "document"): "echo 400 kB of JSON",
    ("remote", "dataclasses"): "echo 1,000 dataclasses",
    ("remote", "models"): "echo 200 pydantic models",
    ("remote", "validators"): "echo 40 validated invoices",
    ("log", "execute"): "execute",
    ("log", "append"): "append_command",
    ("log", "forward"): "append from a follower",
    ("topics", "publish"): "publish to 1 subscriber",
    ("topics", "fan_out"): "publish to 1,000 subscribers",
    ("tpcc", "mix"): "TPC-C mix",
}


def title_of(result: Result) -> str:
    title = TITLES[result.group, result.work]
    return title if result.group in ("local", "topics") else f"{title}, {result.in_flight:,} at a time"


def table_of(result: Result) -> str:
    """Format one workload's result as a text table with a row per system."""
    lines = [f"\n{title_of(result):<44}{'ops/s':>10}{'median':>11}{'p99':>11}   {'Casty is':<25}CPU time"]
    for name in result.samples:
        cpu = ", ".join(f"{role} {format_duration(seconds)}" for role, seconds in result.cpu(name).items())
        ratio = ""
        if name != CASTY.name and CASTY.name in result.samples:
            low, middle, high = map(factor, result.ratio(CASTY.name, name))
            ratio = f"{middle} × ({low} to {high})"
        rate = result.rate(name).median
        duration = format_duration(result.duration(name))
        slow = format_duration(result.percentile(name, 99))
        lines.append(f"  {name:<42}{rate:>10,.0f}{duration:>11}{slow:>11}   {ratio:<25}{cpu}")
    return "\n".join(lines)


def format_duration(seconds: float, digits: int = 3) -> str:
    """Format a duration in a suitable unit from seconds to nanoseconds, with `digits` significant digits."""
    seconds = float(f"{seconds:.{digits}g}")
    for unit, size in (("s", 1.0), ("ms", 1e-3), ("µs", 1e-6)):
        if seconds >= size:
            return f"{seconds / size:,g} {unit}"
    return f"{seconds * 1e9:.0f} ns"


def factor(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio < 10 else f"{ratio:,.0f}"

#!/usr/bin/env python3
"""Writes the pages of `casty/docs/reference` that come from the code. With --check, fails if one is stale."""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from casty.cluster.monitoring.metrics import METRICS
from casty_console import complain, program

FOLDER = Path(__file__).resolve().parent.parent / "casty" / "docs" / "reference"
NOTE = "<!-- Written by tools/references.py. Change the code, not this page. -->"


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    for row in (header, ["---"] * len(header), *rows):
        yield f"| {' | '.join(cell.replace('|', r'\|') for cell in row)} |"


def metrics() -> Iterator[str]:
    yield "# Metrics\n"
    yield "[Watch a node](../operations/monitoring.md) says how to get them. A node leaves out those that do"
    yield "not apply to it, such as the disk of a node in memory. Counters begin at 0 in each process.\n"
    yield from table(
        ("name", "type", "labels", "meaning"),
        ((f"`casty_{name}`", of.kind, ", ".join(of.labels), of.help) for name, of in METRICS.items()),
    )


PAGES = (metrics,)


@program
def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing")
    only_checks, stale = parser.parse_args(arguments).check, 0
    for page in PAGES:
        path, text = FOLDER / f"{page.__name__}.md", "\n".join([NOTE, "", *page(), ""])
        if not only_checks:
            path.write_text(text, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != text:
            complain(f"{path.name} is stale: run tools/dev run python tools/references.py")
            stale += 1
    return min(stale, 1)


if __name__ == "__main__":
    raise SystemExit(main())

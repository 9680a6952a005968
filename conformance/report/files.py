"""Writes and removes a run's report files: `report.html`, `results.json` and `badge.json`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from conformance.case import Case
from conformance.report.page import page
from conformance.report.results import badge, results
from conformance.report.text import nearby
from conformance.run_result import Exit, Run
from conformance.settings import Settings

NAMES: Final = {"report": "report.html", "results": "results.json", "junit": "junit.xml", "badge": "badge.json"}


def forget_reports(out: Path) -> None:
    """Delete an earlier run's reports from `out`, so that they are not mistaken for new results."""
    for name in NAMES.values():
        (out / name).unlink(missing_ok=True)


def write_reports(
    settings: Settings, run: Run, status: Exit, cases: Mapping[str, Case], selected: int
) -> list[str]:
    """Write the HTML report, the JSON results and the badge to the output directory.

    Returns:
        One line for the console per report file, with its kind and path.
    """
    found = results(settings, run, status, cases, selected)
    out = settings.out
    texts = {
        "results.json": json.dumps(found, indent=1) + "\n",
        "badge.json": json.dumps(badge(found)) + "\n",
        "report.html": page(found, out),
    }
    for name, text in texts.items():
        (out / name).write_text(text, encoding="utf-8", errors="backslashreplace")
    return [f"{word:<8} {nearby(out / name)}" for word, name in NAMES.items()]

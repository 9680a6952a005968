"""Builds the results of imaginary runs of the suite, and their reports."""

import io
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from conformance.cases import load
from conformance.outcome import Outcome, State
from conformance.report.console import Console
from conformance.report.page import page
from conformance.report.results import coverage_in, results
from conformance.run_result import Exit, Run
from tests.conformance.nodes import settings_for
from tests.conformance.pages import Outline


def ended(id: str, state: State = State.FAIL, **fields: Any) -> Outcome:
    return Outcome(id, state, 0.1, "5eed", **fields)


def graded(outcomes: Sequence[Outcome], status: Exit = Exit.CONFORMS, **settings: Any) -> dict[str, Any]:
    """Return the contents of `results.json` for a run with these outcomes and settings."""
    return results(settings_for(["node"], Path(), **settings), Run([*outcomes]), status, load(), len(outcomes))


def findings(outcome: Outcome) -> dict[str, str]:
    """Return the verdicts FAIL and INCONCLUSIVE that `outcome` gives, by the name of the safety property."""
    verdicts = {each["name"]: each["verdict"] for each in graded([outcome])["safety"]}
    return {name: verdict for name, verdict in verdicts.items() if verdict in (State.FAIL, State.INCONCLUSIVE)}


def reports(folder: Path, *outcomes: Outcome, status: Exit = Exit.FAILED, **settings: Any) -> tuple[str, str]:
    """Return the console output and the HTML report for these outcomes."""
    stream = io.StringIO()
    console = Console(load(), len(outcomes), verbose=False, stream=stream)
    for outcome in outcomes:
        console.show(outcome)
    found = graded(outcomes, status, **settings)
    console.end(outcomes, coverage_in(found), 1.0, "the verdict", [])
    html = page(found, folder)
    outline = Outline(html)
    assert all(reference[1:] in outline.ids for reference in outline.references)
    return stream.getvalue(), html

"""Reads and writes `results.json`, the machine-readable report defined by `results.schema.json`."""

from __future__ import annotations

import json
import os
import platform
from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from conformance._protocol import PROTOCOL_VERSION
from conformance.case import GROUPS, Case
from conformance.outcome import State
from conformance.report.deviations import SOURCE
from conformance.report.safety import INCOMPLETE, Assessment, assess, find_deviations
from conformance.run_result import Exit, Run
from conformance.settings import Settings

FORMAT: Final = 1
VERDICTS: Final = {
    0: "conforms",
    1: "does not conform",
    2: "inconclusive",
    3: "harness error",
    130: "interrupted",
}
"""The verdict for each exit status of a run, unless the run is incomplete."""
_BADGE_COLORS: Final = {
    VERDICTS[Exit.CONFORMS]: "brightgreen",
    VERDICTS[Exit.FAILED]: "red",
    VERDICTS[Exit.INCONCLUSIVE]: "yellow",
    INCOMPLETE: "yellow",
}


def results(
    settings: Settings, run: Run, status: Exit, cases: Mapping[str, Case], selected: int
) -> dict[str, Any]:
    """Build the contents of `results.json`. Artifact paths are made relative to the output directory.

    Args:
        settings: The settings of the run.
        run: The outcomes and duration of the run.
        status: The run's exit status.
        cases: All known cases, by id.
        selected: The number of outcomes that a complete run would have.
    """
    order = list(cases)
    outcomes = [outcome.as_dict() for outcome in run.outcomes]
    for outcome in outcomes:
        if outcome["artifacts"]:
            outcome["artifacts"] = os.path.relpath(outcome["artifacts"], settings.out)
    outcomes.sort(key=lambda outcome: (order.index(outcome["case"]), outcome["repeat"]))
    return {
        "format": FORMAT,
        "impl": settings.impl,
        "command": [*settings.command],
        "capabilities": sorted(settings.caps),
        "protocol": PROTOCOL_VERSION,
        "seed": settings.seed,
        "scale": round(settings.scale, 2),
        "ended": datetime.now(UTC).isoformat(timespec="seconds"),
        "system": f"{platform.system()} {platform.machine()}, Python {platform.python_version()}",
        "status": int(status),
        "verdict": _verdict(run, status),
        "safety": [_describe_assessment(each) for each in assess(cases, run.outcomes)],
        "deviations": [
            {"case": each.case, "rules": [*each.rules], "source": SOURCE, "reason": each.reason}
            for each in find_deviations(run.outcomes)
        ],
        "seconds": round(run.seconds, 3),
        "selected": selected,
        "selection": [*settings.selection],
        "summary": summary(outcome["state"] for outcome in outcomes),
        "trouble": run.trouble,
        "groups": [*GROUPS.values()],
        "cases": {id: describe(cases[id]) for id in order if any(o["case"] == id for o in outcomes)},
        "outcomes": outcomes,
    }


def _verdict(run: Run, status: Exit) -> str:
    """Return the verdict of a run. A baseline can give an incomplete run the status 0, but not "conforms"."""
    states = {outcome.state for outcome in run.outcomes}
    has_no_findings = status in (Exit.CONFORMS, Exit.INCONCLUSIVE) and State.INCONCLUSIVE not in states
    if has_no_findings and State.INCOMPLETE in states:
        return INCOMPLETE
    return VERDICTS[int(status)]


def _describe_assessment(assessment: Assessment) -> dict[str, Any]:
    return {
        "name": assessment.subject.name,
        "statement": assessment.subject.statement,
        "rules": [*assessment.subject.rules],
        "invariants": [*assessment.subject.invariants],
        "verdict": str(assessment.verdict),
        "tested": assessment.tested,
        "passed": assessment.passed,
        "broken": assessment.broken,
        "suspected": assessment.suspected,
        "incomplete": assessment.incomplete,
        "held": assessment.held,
        "held_trials": assessment.held_trials,
    }


def summary(states: Iterable[str]) -> dict[str, int]:
    """Count how often each result state occurs, omitting states that do not."""
    counts = Counter(states)
    return {state.value: counts[state.value] for state in State if counts[state.value]}


def describe(case: Case) -> dict[str, Any]:
    """Return a case's documentation and metadata as an object for `results.json`."""
    texts = ("title", "group", "given", "when", "expect", "why", "hint")
    return {
        **{name: getattr(case, name) for name in texts},
        "level": case.level.value,
        "layer": case.layer.value,
        "harm": case.harm.value,
        "rules": [*case.rules],
        "capabilities": sorted(case.capabilities),
    }


def badge(results: Mapping[str, Any]) -> dict[str, Any]:
    """Summarize the contents of `results.json` as a badge in the JSON endpoint format of shields.io."""
    counts = results["summary"]
    applicable = sum(counts.values()) - counts.get(State.UNSUPPORTED, 0) - counts.get(State.SKIP, 0)
    color = _BADGE_COLORS.get(results["verdict"], "lightgrey")
    message = f"{counts.get(State.PASS, 0)} of {applicable}" + (" selected" if results.get("selection") else "")
    if results["verdict"] not in (VERDICTS[Exit.CONFORMS], VERDICTS[Exit.FAILED]):
        message += f", {results['verdict']}"
    return {"schemaVersion": 1, "label": "casty conformance", "message": message, "color": color}


class ResultsError(ValueError):
    """A file cannot be read as a `results.json` of this suite."""


def read_results(path: Path) -> dict[str, Any]:
    """Load a `results.json`, given its path or the directory that contains it.

    Raises:
        ResultsError: The file is unreadable, is not JSON, or has an unsupported format.
    """
    if path.is_dir():
        path /= "results.json"
    try:
        found: Any = json.loads(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise ResultsError(f"{path}: {error.strerror}") from None
    except ValueError as error:
        raise ResultsError(f"{path} is not JSON: {error}") from None
    if not isinstance(found, dict) or found.get("format") != FORMAT:  # pyright: ignore[reportUnknownMemberType]
        raise ResultsError(
            f'{path} is not a results.json file of format {FORMAT}: "format": {FORMAT} is missing'
        )
    return found  # pyright: ignore[reportUnknownVariableType]

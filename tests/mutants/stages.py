"""Run the level raft against one mechanical mutant, cheapest case first, until a case fails."""

import gc
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

from conformance.cases import load
from conformance.levels import Level
from conformance.outcome import Outcome, State
from conformance.report.coverage import Coverage
from conformance.report.safety import assess
from conformance.settings import Settings
from conformance.suite.runner import run_case
from conformance.suite.selection import select
from tests.mutants.stryker import Mutation


def list_cases(stages: list[str], seconds: dict[str, float]) -> list[str]:
    """Return the level's cases, by stage and then by duration. A stage is a layer, `model` or a case's id."""
    cases = select(load().values(), level=Level.RAFT)
    stage_of = {case.id: "model" if case.group == "model" else case.layer.value for case in cases}
    ids = sorted(stage_of, key=lambda id: seconds.get(id, 0.0))
    if unknown := {*stages} - {*ids, *stage_of.values()}:
        raise SystemExit(f"the level raft has no such stage or case: {' '.join(unknown)}")
    return [id for stage in stages for id in ids if stage in (id, stage_of[id])]


def run_until_killed(mutation: Mutation, ids: list[str], options: dict[str, Any]) -> dict[str, Any]:
    """Return the state of each case that ran, and the details of the failure if there was one.

    `options` are fields of `Settings`.
    """
    cases = load()
    gc.freeze()  # a full collection would count as a stall of the suite
    states: dict[str, str] = {}
    with (
        tempfile.TemporaryDirectory(prefix="conformance-mutant-") as folder,
        # Shrinking a failure and drawing it take far longer than finding it.
        patch("conformance.model.search.SHRINK_SECONDS", 0.0),
        patch("conformance.artifacts.finish"),
    ):
        # A mutant may allocate in an endless loop.
        command = ("node", "--max-old-space-size=1024", str(mutation.write_node(Path(folder, "node"))))
        settings = Settings(
            command=command, level=Level.RAFT, out=Path(folder, "results"), expected_failures={}, **options
        )
        for id in ids:
            outcome = run_case(cases[id], settings)
            # A busy machine can make any node miss a deadline. The model repeats such a trial by itself.
            if outcome.state is State.FAIL and not _list_failed_rows(outcome) and cases[id].group != "model":
                outcome = run_case(cases[id], settings)
            states[id] = outcome.state.value
            if outcome.state is State.FAIL:
                failure = f"expected {outcome.expected}, got {outcome.got}"
                rows = _list_failed_rows(outcome)
                return {"cases": states, "killed_by": id, "failure": failure, "failed_rows": rows}
    return {"cases": states}


def _list_failed_rows(outcome: Outcome) -> list[str]:
    return [row.subject.name for row in assess(load(), [outcome], Coverage([], {})) if row.broken]

"""Records the failed cases in a run's output directory, for `conformance run --last-failed`.

`results.json` cannot serve this purpose. A run deletes it even if the node then does not start, and it omits
the cases that an interrupted run did not reach.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from conformance.outcome import Outcome, State
from conformance.run_result import failing

_FILE_NAME: Final = "last-failed.json"


class LastFailed(NamedTuple):
    """The ids of the cases that failed, were inconclusive or had a harness error, and the seed of their run."""

    seed: str
    cases: frozenset[str]


def read_last_failed(out: Path) -> LastFailed | None:
    """Return the failures of the last run in the directory `out`, or None if it has no valid record."""
    try:
        fields = json.loads((out / _FILE_NAME).read_text(encoding="utf-8"))
        return LastFailed(str(fields["seed"]), frozenset(map(str, fields["cases"])))
    except OSError, ValueError, KeyError, TypeError:
        return None


def record_last_failed(out: Path, seed: str, outcomes: Sequence[Outcome], *, strict: bool) -> None:
    """Save the ids of the cases that `--last-failed` should rerun in the directory `out`.

    Failures of an earlier run with the same seed stay on the list until their cases run again.
    """
    states = failing(strict=strict) | {State.INCONCLUSIVE, State.HARNESS_ERROR}
    cases = {outcome.case for outcome in outcomes if outcome.state in states}
    earlier = read_last_failed(out)
    if earlier is not None and earlier.seed == seed:
        cases |= earlier.cases - {outcome.case for outcome in outcomes}
    (out / _FILE_NAME).write_text(json.dumps({"seed": seed, "cases": sorted(cases)}) + "\n", encoding="utf-8")

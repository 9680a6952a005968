"""Chooses how many cases run at the same time."""

import os
import sys
from collections.abc import Sequence
from typing import Final

from conformance.case import Case
from conformance.report.estimate import typical_seconds
from conformance.settings import Settings

SECONDS_PER_WORKER: Final = 8.0
"""The typical duration of the cases that justify one more worker, whose start takes seconds of CPU time."""


def choose_workers(cases: Sequence[Case], settings: Settings, cores: int) -> int:
    """Return the default number of workers for the selected `cases`, which belong to one profile."""
    # A node's cases mostly wait, whereas each case of a store or a library keeps several processes busy.
    most = min(16, 4 * cores) if cases[0].profile == "protocol" else min(4, cores)
    seconds = [typical_seconds(case, settings) for case in cases if not case.unmet_need(settings)]
    seconds *= settings.repeat
    return max(1, min(most, len(seconds), round(sum(seconds) / SECONDS_PER_WORKER)))


def count_cores() -> int:
    """Return the number of cores that this process may use, which a container may limit."""
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 2

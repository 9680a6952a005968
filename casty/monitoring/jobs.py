"""Decides from the statistics of a job class whether it needs attention. Pure."""

from collections.abc import Iterator
from typing import Final

from casty.monitoring.formatting import counted, duration
from casty.node.status import JobStatistics

UNATTENDED_SECONDS: Final = 60.0
"""A job class is assumed to have no worker once its jobs have waited this long with none running."""
FAILING_SECONDS: Final = 900.0
"""A job needs attention if it is still failing at this age."""


def job_warnings(name: str, statistics: JobStatistics) -> Iterator[str]:
    """Yield a warning if a job class has no worker, a job that keeps failing, or dead letters.

    A backlog that workers are processing is not a problem.
    """
    if statistics["unattended"] >= UNATTENDED_SECONDS:
        waiting = counted(statistics["waiting"], "waiting job")
        time = duration(statistics["unattended"])
        yield f"{name} has {waiting}, and no worker has taken one for {time}. Start a worker."
    if statistics["failing"] >= FAILING_SECONDS:
        yield f"A job of {name} is still failing after {duration(statistics['failing'])}."
    if statistics["dead"]:
        yield f"{name} has {counted(statistics['dead'], 'failed job')} in the dead-letter queue."

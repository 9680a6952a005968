"""Reads the jobs of store format 4 that have no job key. Pure.

Jobs are converted one at a time as they are used, so a large backlog needs no large transaction.

- The queue's record and a job's `Entry` lack the newer fields, which take their defaults.
- A running job's deadline is recorded only in its timer.
- Every waiting job is in the ready queue. It joins its key when it reaches the front.
"""

from collections.abc import Sequence
from typing import Any, Final

from casty.replicated.jobs.position import Position
from casty.replicated.jobs.state import JobState
from casty.replicated.store.keys import due_time

_FIELDS_IN_0_3: Final = 12


def read_state(row: Sequence[Any]) -> JobState:
    """Decode a job's state from a row in either format."""
    state = JobState(*row)
    if len(row) == _FIELDS_IN_0_3 and state.phase == "running":
        state.deadline = due_time(state.timer)
    return state


def unkeyed_position(revision: bytes, state: JobState) -> bytes | None:
    """Return where a waiting job without a key is in the ready queue, or None if it has the current format."""
    if state.position:
        return None
    return Position.at(state.since, revision).encoded

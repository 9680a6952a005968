"""Simulations in virtual time. Each seed determines one run.

Each package in `SIMULATORS` has a module `run`, whose function `run_seed` returns an `Outcome`. Its docstring
says what it checks. `test_seeds.py` runs the first seeds of each, and `tools/simulate.py` runs or replays any.
"""

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

SIMULATORS: Final = {
    "core": (40, 40),  # core/test_simulation.py runs further seeds, and checks their statistics
    "apps": (5, 60),
    "refactorings": (3, 370),
    "deploys": (1, 100),
    "busy_nodes": (4, 60),
    "busy_nodes.graphs": (4, 60),
    "connections": (2, 60),
    "graceful_stops": (2, 60),
    "log_commands": (3, 120),
    "log_mistakes": (4, 120),
    "remote_refs": (3, 120),
    "topics": (3, 120),
}
"""The number of seeds that `.ci/run` and `.ci/full` give each simulator."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one seed. `failure` is None unless a rule was violated."""

    verdict: str = "no failure"
    """How the run ended, such as "majority lost" or the violated rule."""
    failure: str | None = None
    virtual_ms: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    trace: Sequence[str] = ()
    below_floor: bool = False
    """Whether the run made less progress than expected."""
    situations: frozenset[Hashable] = frozenset()
    """The combinations of states that the run reached, which guide a search."""

    @classmethod
    def of(cls, violations: Sequence[str]) -> Self:
        """Return the outcome of a run that reports only its violations, which may be none."""
        return cls(violations[0], "\n".join(violations)) if violations else cls()

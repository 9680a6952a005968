"""Helpers for tests with handwritten traces that violate an invariant, or nearly do."""

from collections.abc import Callable, Mapping

import pytest

from conformance._rules import RULES
from tests.conformance.script import Script

type Start = Callable[[], Script]
type Steps = Callable[[Script], None]
type Position = tuple[int, int]
"""The index and the term of an entry."""

_NEED_COMPLETE_TRACE = ("W1", "W6", "W8", "W9")
"""Invariants that need a complete trace, because an uncaptured frame could explain an apparent violation."""
_MAY_OMIT_RECORDS = ("W5", "W6")
"""Invariants whose violation messages need not mention every record that they cite."""


def formed(size: int = 3, *scripted: str, leader: str = "n1") -> Script:
    """Return the trace of a cluster that has committed entry 1 in term 1. The suite plays the
    `scripted` nodes.
    """
    script = Script(size, scripted=scripted)
    script.form(leader)
    return script


def five() -> Script:
    return formed(5)


def expect(script: Script, invariant: str | None, node: str = "") -> None:
    """Assert that the trace's only violation is of `invariant` by `node`, or that it has none if
    that is None.
    """
    violations = script.violations()
    assert script.violated_invariants() == ([invariant] if invariant else []), list(map(str, violations))
    assert len(violations) <= (2 if invariant == "W5" else 1), list(map(str, violations))
    for violation in violations:
        assert violation.node == node
        assert violation.rules
        assert set(violation.rules) <= RULES.keys()
        assert violation.records
        assert all(0 <= record < len(script.records) for record in violation.records)
        if invariant not in _MAY_OMIT_RECORDS:
            assert all(f"record {record}" in violation.text for record in violation.records), violation.text
    if invariant:
        assert script.violated_invariants(complete=False) == (
            [] if invariant in _NEED_COMPLETE_TRACE else [invariant]
        )


def breaks(invariant: str | None, node: str, start: Start = formed) -> Callable[[Steps], Callable[[], None]]:
    """Return a decorator for a test that extends the trace from `start` until `node` violates `invariant`."""

    def decorate(steps: Steps) -> Callable[[], None]:
        def test() -> None:
            script = start()
            steps(script)
            expect(script, invariant, node)

        return test

    return decorate


def breaks_nothing(start: Start = formed) -> Callable[[Steps], Callable[[], None]]:
    """Return a decorator for a test that extends the trace from `start` without violating any invariant."""
    return breaks(None, "", start)


def table(columns: str, rows: Mapping[str, tuple[object, ...]]) -> pytest.MarkDecorator:
    """Parametrize a test with space-separated `columns` and one row per case, using the keys as test ids."""
    return pytest.mark.parametrize(columns.split(), rows.values(), ids=rows.keys())

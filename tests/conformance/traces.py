"""Helpers for tests with traces written by hand: those that break an invariant, and those that almost do."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest

from conformance._rules import RULES
from tests.conformance.script import Script

type Start = Callable[[], Script]
type Steps = Callable[[Script], None]
type Position = tuple[int, int]
"""The index and the term of an entry."""

_NEED_THE_BEGINNING = ("W1", "W6", "W8", "W9")
"""A frame that was not captured could explain what these examples show."""
_CITE_MORE_THAN_THEY_NAME = ("W5", "W6")
"""The texts of these violations need not name all their records."""


def formed(size: int = 3, *scripted: str, leader: str = "n1") -> Script:
    """A cluster whose entry 1 is committed in term 1. The suite plays the `scripted` nodes."""
    script = Script(size, scripted=scripted)
    script.form(leader)
    return script


def five() -> Script:
    return formed(5)


def expect(script: Script, invariant: str | None, node: str = "") -> None:
    """`node` breaks this invariant, and the trace shows nothing else. With None, it shows no violation."""
    violations = script.violations()
    assert script.found() == ([invariant] if invariant else []), list(map(str, violations))
    assert len(violations) <= (2 if invariant == "W5" else 1), list(map(str, violations))
    for violation in violations:
        assert violation.node == node
        assert violation.rules
        assert set(violation.rules) <= RULES.keys()
        assert violation.records
        assert all(0 <= record < len(script.records) for record in violation.records)
        if invariant not in _CITE_MORE_THAN_THEY_NAME:
            assert all(f"record {record}" in violation.text for record in violation.records), violation.text
    if invariant:
        assert script.found(complete=False) == ([] if invariant in _NEED_THE_BEGINNING else [invariant])


def breaks(invariant: str | None, node: str, start: Start = formed) -> Callable[[Steps], Callable[[], None]]:
    """Makes a test of the steps: they continue the trace `start`, and `node` breaks the invariant in them."""

    def decorate(steps: Steps) -> Callable[[], None]:
        def test() -> None:
            script = start()
            steps(script)
            expect(script, invariant, node)

        return test

    return decorate


def breaks_nothing(start: Start = formed) -> Callable[[Steps], Callable[[], None]]:
    """Makes a test of the steps: they continue the trace `start`, and the checker reports no violation."""
    return breaks(None, "", start)


def table(columns: str, rows: Mapping[str, tuple[object, ...]]) -> pytest.MarkDecorator:
    """Runs the test for each row. The key says what the row shows."""
    return pytest.mark.parametrize(columns.split(), rows.values(), ids=rows.keys())

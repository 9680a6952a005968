"""Defines the color and symbol of each result state, for the HTML pages that show results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from conformance.outcome import State
from conformance.templates import render_template

TONES: Final[dict[str, str]] = {
    State.PASS: "good", State.FAIL: "bad", State.XPASS: "bad", State.NONSTRICT: "warn", State.XFAIL: "warn",
    State.INCONCLUSIVE: "odd", State.HARNESS_ERROR: "odd", State.SKIP: "none", State.UNSUPPORTED: "none",
    State.INCOMPLETE: "warn",
}  # fmt: skip
"""The CSS class that sets each state's color."""
SIGNS: Final[dict[str, str]] = {
    State.PASS: "✓", State.FAIL: "✗", State.XPASS: "✗", State.NONSTRICT: "!", State.XFAIL: "!",
    State.INCONCLUSIVE: "?", State.HARNESS_ERROR: "?", State.SKIP: "–", State.UNSUPPORTED: "–",
    State.INCOMPLETE: "…",
}  # fmt: skip
"""The symbol of each state, so that the report does not rely on color alone."""
WORST: Final = (
    State.HARNESS_ERROR, State.FAIL, State.XPASS, State.INCONCLUSIVE, State.NONSTRICT, State.XFAIL,
    State.INCOMPLETE, State.PASS, State.SKIP, State.UNSUPPORTED,
)  # fmt: skip
"""All states, from worst to best. A repeated case is shown with its worst state."""


def render(template: str, **values: object) -> str:
    """Render a page of results from a template, which can use `TONES` and `SIGNS`."""
    return render_template(template, TONES=TONES, SIGNS=SIGNS, **values)


def worst(states: Sequence[str]) -> str:
    """Return the most severe of the given result states, in the order of `WORST`."""
    return next(state for state in WORST if state in states)

"""Defines the color and symbol of each result state, for the HTML pages that show results."""

from typing import Final

from conformance.outcome import State
from conformance.report.coverage import PARTIAL
from conformance.templates import render_template

TONES: Final[dict[str, str]] = {
    State.PASS: "good", State.FAIL: "bad", State.XPASS: "bad", State.NONSTRICT: "warn", State.XFAIL: "warn",
    State.INCONCLUSIVE: "odd", State.HARNESS_ERROR: "odd", State.SKIP: "none", State.UNSUPPORTED: "warn",
    State.INCOMPLETE: "warn", PARTIAL: "warn",
}  # fmt: skip
"""The CSS class that sets the color of each state and verdict."""
SIGNS: Final[dict[str, str]] = {
    State.PASS: "✓", State.FAIL: "✗", State.XPASS: "✗", State.NONSTRICT: "!", State.XFAIL: "!",
    State.INCONCLUSIVE: "?", State.HARNESS_ERROR: "?", State.SKIP: "–", State.UNSUPPORTED: "…",
    State.INCOMPLETE: "…",
}  # fmt: skip
"""The symbol of each state, so that the report does not rely on color alone."""


def render(template: str, **values: object) -> str:
    """Render a page of results from a template, which can use `TONES` and `SIGNS`."""
    return render_template(template, TONES=TONES, SIGNS=SIGNS, **values)

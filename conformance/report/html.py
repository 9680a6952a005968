"""Renders the Jinja templates in `templates/`, and defines the color and symbol of each result state."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from functools import cache
from typing import Any, Final

import jinja2

from conformance.outcome import State
from conformance.report.text import counted, printable, shortened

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
    """Render a page from a template, escaping the markup and control characters in all values."""
    return _environment().get_template(template).render(values, TONES=TONES, SIGNS=SIGNS)


def worst(states: Sequence[str]) -> str:
    """Return the most severe of the given result states, in the order of `WORST`."""
    return next(state for state in WORST if state in states)


@cache
def _environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("conformance.report"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=_escape_control_characters,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    filters: dict[str, Any] = {"counted": counted, "shell": shlex.join, "shortened": shortened}
    environment.filters.update(filters)
    return environment


def _escape_control_characters(value: object) -> object:
    """Make a string's control characters visible, unless it is already markup, such as a macro's result."""
    return printable(value) if isinstance(value, str) and not hasattr(value, "__html__") else value

"""The template for self-contained HTML reports, and the color and symbol of each result state."""

from __future__ import annotations

from html import escape
from pathlib import Path
from typing import Final

from conformance.outcome import State
from conformance.report.text import printable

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
_FOLDER: Final = Path(__file__).parent


def document(title: str, body: str, *, script: bool = False) -> str:
    """Wrap `body` in a complete HTML page with the report's style sheet and, optionally, its script."""
    style = (_FOLDER / "page.css").read_text(encoding="utf-8")
    code = f"\n<script>\n{(_FOLDER / 'page.js').read_text(encoding='utf-8')}</script>" if script else ""
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{text(title)}</title>\n<style>\n{style}</style>\n</head>\n<body>\n{body}{code}\n</body>\n</html>\n"
    )


def text(value: object) -> str:
    """Convert a value to a string that is safe in HTML, escaping markup and control characters."""
    return escape(printable(str(value)))


def pill(state: str) -> str:
    """Render a result state, such as PASS, as a colored HTML label."""
    return f'<span class="pill {TONES[state]}">{state}</span>'


def worst(states: list[str]) -> str:
    """Return the most severe of the given result states, in the order of `WORST`."""
    return next(state for state in WORST if state in states)

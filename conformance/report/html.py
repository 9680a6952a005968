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
}  # fmt: skip
"""The CSS class that colours a state."""
SIGNS: Final[dict[str, str]] = {
    State.PASS: "✓", State.FAIL: "✗", State.XPASS: "✗", State.NONSTRICT: "!", State.XFAIL: "!",
    State.INCONCLUSIVE: "?", State.HARNESS_ERROR: "?", State.SKIP: "–", State.UNSUPPORTED: "–",
}  # fmt: skip
"""Signs of the states, for readers who do not see colours."""
WORST: Final = (
    State.HARNESS_ERROR, State.FAIL, State.XPASS, State.INCONCLUSIVE, State.NONSTRICT, State.XFAIL, State.PASS,
    State.SKIP, State.UNSUPPORTED,
)  # fmt: skip
"""States from worst to best. A case that ran several times shows the first of these."""
_FOLDER: Final = Path(__file__).parent


def document(title: str, body: str, *, script: bool = False) -> str:
    """A whole page that includes its style and, if wanted, its script."""
    style = (_FOLDER / "page.css").read_text(encoding="utf-8")
    code = f"\n<script>\n{(_FOLDER / 'page.js').read_text(encoding='utf-8')}</script>" if script else ""
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{text(title)}</title>\n<style>\n{style}</style>\n</head>\n<body>\n{body}{code}\n</body>\n</html>\n"
    )


def text(value: object) -> str:
    """Any value as HTML text; unsafe characters are replaced."""
    return escape(printable(str(value)))


def pill(state: str) -> str:
    """A state as a coloured label."""
    return f'<span class="pill {TONES[state]}">{state}</span>'


def worst(states: list[str]) -> str:
    """The worst of these states."""
    return next(state for state in WORST if state in states)

"""The Jinja templates of the suite's HTML pages, and the function that renders them."""

import shlex
from functools import cache
from typing import Any

import jinja2

from conformance.strings import counted, printable, shortened


def render_template(template: str, **values: object) -> str:
    """Render a page from a template, escaping the markup and control characters in all values."""
    return _environment().get_template(template).render(values)


@cache
def _environment() -> jinja2.Environment:
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("conformance"),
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

"""Reads the claims in the tables of schema changes, and the code on the same page."""

import re
from typing import Final, Literal, NamedTuple

from tests.support import DOCS

PAGE: Final = (DOCS / "operations" / "upgrade.md").read_text(encoding="utf-8")

type Deploy = Literal["works", "is refused", "does harm"]
type Rollback = Literal["works", "needs more", "is refused"]

ROLLBACKS: Final[dict[str, Rollback]] = {"Yes": "works", "Only": "needs more", "No": "is refused"}
"""Maps the first word of the table's third column to the rollback result that it claims."""


class Result(NamedTuple):
    deploy: Deploy
    """The result of deploying the change alone, without the remedy in the table's second column."""
    rollback: Rollback


def _result(what_to_do: str, rollback: str) -> Result:
    back = ROLLBACKS[re.split(r"\W", rollback)[0]]
    if what_to_do.startswith("Nothing."):
        return Result("works", back)
    return Result("does harm" if what_to_do.startswith("**Not checked.**") else "is refused", back)


def _rows_under(heading: str) -> list[tuple[str, str, str]]:
    """Return the rows with three columns in a section of the page, without the table's header."""
    section = PAGE.partition(f"\n### {heading}\n")[2].partition("\n##")[0]
    return re.findall(r"(?m)^\| (.+) \| (.+) \| (.+) \|$", section)[1:]


_ON_CLASSES: Final = {change: what_to_do for change, what_to_do, _ in _rows_under("Changed classes")}

_NEW_FIELD: Final = "add a field with a constant default"
_NEW_CLASS: Final = "add a class or an enum member, or widen an annotation"
_MOVE: Final = "move a class to another module"
_RENAME: Final = "rename a field, class or enum member"

_CASES: Final[dict[str, tuple[str, Rollback]]] = {
    "add a field with a default to a stored dataclass": (_NEW_FIELD, "is refused"),
    "add a field with a default to a message": (_NEW_FIELD, "works"),
    "add a field with a default to a reply": (_NEW_FIELD, "works"),
    "add a field with a default to a job": (_NEW_FIELD, "needs more"),
    "add a field with a nondeterministic default": ("add any other field", "is refused"),
    "add a member, or change the values": ("change a default or an enum's values", "works"),
    "store a new member": (_NEW_CLASS, "needs more"),
    "move a class to another module": (_MOVE, "works"),
    "move a job class to another module": (_MOVE, "works"),
    "rename a field": (_RENAME, "works"),
    "rename a class": (_RENAME, "works"),
    "rename a member": (_RENAME, "works"),
    "rename a job class": (_RENAME, "works"),
    "remove a field": ("remove a field", "needs more"),
    "change the type of a field": ("change a field's type or meaning", "needs more"),
}
"""Deploys that try a row of the table of changed classes. Their rollback depends on what they store."""

CLAIMS: Final = {
    **{change: _result(*others) for change, *others in _rows_under("Replicated actors")},
    **{case: Result(_result(_ON_CLASSES[row], "Yes").deploy, back) for case, (row, back) in _CASES.items()},
    "rename a field of a reply": Result("does harm", "works"),  # the page lists it as not checked
}

CODE: Final[dict[str, str]] = dict(re.findall(r"(?s)<!-- test: (\w+) -->\n```python\n(.*?)```", PAGE))


def without_imports(code: str) -> str:
    """Strip a block's imports, so that the rest can be inserted into a class body."""
    return re.sub(r"(?m)^from .*\n+", "", code)

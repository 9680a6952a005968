"""Reads the claims in the table of schema changes, and the code on the same page."""

from __future__ import annotations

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


# The shop has no log commands, so it cannot try the table's last group of rows.
_ON_ACTORS: Final = PAGE[PAGE.index("## Schema changes") : PAGE.index("| **Log commands** |")]
_ROWS: Final = re.findall(r"(?m)^\| (.+) \| (.+) \| (.+) \|$", _ON_ACTORS)[1:]

CLAIMS: Final = {change: _result(*others) for change, *others in _ROWS}

CODE: Final[dict[str, str]] = dict(re.findall(r"(?s)<!-- test: (\w+) -->\n```python\n(.*?)```", PAGE))


def without_imports(code: str) -> str:
    """Strip a block's imports, so that the rest can be inserted into a class body."""
    return re.sub(r"(?m)^from .*\n+", "", code)

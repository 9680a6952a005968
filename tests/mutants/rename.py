"""`python -m tests.mutants.rename OLD=NEW ...` updates the mutant tables after a rename or move.

    python -m tests.mutants.rename Poll=VoteRound        a class, a function, an attribute, a variable
    python -m tests.mutants.rename raft.following=raft.follower
    python -m tests.mutants.rename                       only update the addresses of moved code

OLD is replaced wherever it occurs as a whole word in an entry's code or address. Names of entries,
cases and rules are unchanged. All pairs are replaced simultaneously, so two names can be swapped. If
code is no longer in its function, all other functions are searched. Entries that still do not apply are
listed.

The exit status is 0 if every entry applies, and 1 otherwise.
"""

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from casty.cli.console import complain, program
from tests.mutants.edits import DriftError, Library
from tests.mutants.table import LIBRARY_TABLES, load

_CODE: Final = re.compile(
    r"^(?:at|find|remove|replace|before|after) = (?:'''.*?'''|[^\n]*)", re.MULTILINE | re.DOTALL
)


@program
def main() -> int:
    """Run the command line and return the exit status."""
    pairs = [argument.partition("=") for argument in sys.argv[1:]]
    if any(not old or not new for old, _, new in pairs):
        print(__doc__)
        return 0 if sys.argv[1:] in (["--help"], ["-h"]) else 2
    names = {old: new for old, _, new in pairs}
    problems = list[str]()
    library = Library()
    for table in LIBRARY_TABLES:
        text = table.read_text(encoding="utf-8")
        table.write_text(renamed(text, names), encoding="utf-8")
        problems += update_addresses(table, library)
    for problem in problems:
        complain(problem)
    return 1 if problems else 0


def renamed(text: str, names: Mapping[str, str]) -> str:
    """Return the text of a mutant table with `names` substituted in its code and address fields."""
    if not names:
        return text
    words = re.compile(rf"(?<!\w)(?:{'|'.join(map(re.escape, sorted(names, key=len, reverse=True)))})(?!\w)")
    return _CODE.sub(lambda code: words.sub(lambda word: names[word[0]], code[0]), text)


def update_addresses(table: Path, library: Library) -> list[str]:
    """Rewrite a table's `at` fields to follow moved code, and return an error message for each stale edit."""
    problems = list[str]()
    addresses = list[str]()
    for edit in (edit for mutant in load(table) for edit in mutant.edits):
        try:
            found = [library.locate(edit)]
        except DriftError as error:
            found = library.search(edit)
            if len(found) != 1:
                problems.append(str(error))
        addresses.append(f"{found[0].scope.module}:{found[0].scope.name}" if len(found) == 1 else edit.at)
    new = iter(addresses)
    old = table.read_text(encoding="utf-8")
    text = re.sub(r'^at = ".*"$', lambda _: f'at = "{next(new)}"', old, flags=re.MULTILINE)
    table.write_text(text, encoding="utf-8")
    return problems


if __name__ == "__main__":
    sys.exit(main())

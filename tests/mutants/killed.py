"""Who kills whom, as markdown: the same text for the same results, whatever machine they come from."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from conformance.case import Case
from conformance.case import load as load_cases
from tests.mutants.planting import Edit
from tests.mutants.table import SUITE, Mutant, broken, load

FILE: Final = Path(__file__).with_name("KILLED.md")
"""What the last whole run has found, for readers."""
_COMMAND: Final = f"python -m tests.mutants --table tests/mutants/{FILE.name}"
_CHANGE_CHARS_MAX: Final = 160


class Row(NamedTuple):
    """What became of one mutant."""

    mutant: Mutant
    killers: tuple[str, ...]
    """Of the cases that are to find it, those that did."""


def expected() -> str:
    """What the file says when each case has found the mutants that it should find."""
    return document([Row(mutant, mutant.killed_by) for mutant in load(SUITE) if mutant.killed_by], load_cases())


def update(found: Collection[str]) -> None:
    """Brings the rows of these mutants up to date, because the cases found them just now. Other rows stay."""
    old = {_name(line): line for line in FILE.read_text(encoding="utf-8").splitlines()}
    new = (line if _name(line) in found else old.get(_name(line)) for line in expected().splitlines())
    FILE.write_text("\n".join(line for line in new if line is not None) + "\n", encoding="utf-8")


def _name(line: str) -> str:
    return line.split(" | ")[0].removeprefix("| ")


def document(rows: Sequence[Row], cases: Mapping[str, Case]) -> str:
    """The whole table, and those that nobody or not everybody found, in the order given."""
    return "\n".join(_lines(rows, cases)) + "\n"


def _lines(rows: Sequence[Row], cases: Mapping[str, Case]) -> Iterator[str]:
    yield from (f"<!-- Written by `{_COMMAND}`. -->", "", "# Who kills whom", "")
    yield "Each bug was planted in a copy of the reference node, alone; the cases named with it failed."
    yield from ("", "| mutant | change | rules broken | killed by |", "|---|---|---|---|")
    for mutant, killers in rows:
        change = "; ".join(f"{edit.at}: {_change(edit)}" for edit in mutant.edits)
        rules = ", ".join(broken(mutant, cases))
        yield f"| {mutant.name} | {change} | {rules} | {', '.join(killers) or '**none**'} |"
    yield from ("", "## Survivors", "")
    survivors = [(row, [id for id in row.mutant.killed_by if id not in row.killers]) for row in rows]
    found = [f"- {row.mutant.name}, which {', '.join(blind)} did not find" for row, blind in survivors if blind]
    yield from found or ["None."]


def _change(edit: Edit) -> str:
    if edit.verb != "replace":
        return f"{_code(edit.code)} {edit.verb} {_code(edit.find)}"
    return f"{_code(edit.find)} → {_code(edit.code)}" if edit.code else f"without {_code(edit.find)}"


def _code(source: str) -> str:
    text = " ".join(source.split())
    if len(text) > _CHANGE_CHARS_MAX:
        text = f"{text[: _CHANGE_CHARS_MAX - 1]}…"
    return f"`{text.replace('|', chr(92) + '|')}`"

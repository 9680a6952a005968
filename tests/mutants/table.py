"""The tables of mutants: `suite.toml` for the conformance cases; `simulator.toml`, `apps.toml` and
`refactorings.toml` for the simulators of the core, of applications and of refactorings."""

from __future__ import annotations

import re
import shutil
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from conformance.case import Case
from tests.mutants.edits import LIBRARY, Edit, Library

SUITE: Final = Path(__file__).with_name("suite.toml")
SIMULATOR: Final = Path(__file__).with_name("simulator.toml")
APPS: Final = Path(__file__).with_name("apps.toml")
REFACTORINGS: Final = Path(__file__).with_name("refactorings.toml")
STALE_ERRORS: Final = ("NameError", "UnboundLocalError", "AttributeError", "TypeError", "ImportError")


@dataclass(frozen=True, slots=True)
class Mutant:
    """A deliberate bug. In the suite's table, one without `killed_by` is benign: every case must pass it."""

    name: str
    edits: tuple[Edit, ...]
    rules: tuple[str, ...] = ()
    """What it breaks; in the suite's table only where that is not the first rule of each case: see `broken`."""
    killed_by: tuple[str, ...] = ()
    """The conformance cases that find it."""
    nonstrict: tuple[str, ...] = ()
    """Cases that call a benign change NONSTRICT, because it leaves out what a SHOULD asks for."""
    layers: tuple[str, ...] = ()
    """The layers whose cases a benign change must pass; by default, the scripted one."""
    seeds: int | None = None
    """In the simulators' tables: how many seeds the last run needed to find it."""
    only_with: tuple[str, ...] = ()
    """In the table of applications: the parts that a seed needs to find it. Other seeds are left out."""
    raises: str = ""
    """One of `STALE_ERRORS` that is the effect of the bug, as when the bug removes a check of types."""

    def stale_error(self, output: str) -> str | None:
        """The line of the output which shows that the mutated code no longer fits the code around it, if any.

        A test then fails because of this error, and may be unable to find the bug itself.
        """
        names = "|".join(name for name in STALE_ERRORS if name != self.raises)
        found = re.search(rf"^.*\b({names})\b.*$", output, re.MULTILINE)
        return found[0].strip()[:200] if found else None

    def changed(self) -> dict[Path, str]:
        """The source of each changed module, by its path below `casty/`. Raises `DriftError`."""
        library = Library()
        paths = [library.change(edit) for edit in self.edits]
        return {path: library.source(path) for path in paths}

    def write_to(self, folder: Path) -> None:
        """Copies the library into `folder` and changes the copy. Raises `DriftError`."""
        changed = self.changed()
        shutil.copytree(LIBRARY, folder / "casty")  # with its byte code, which is valid for unchanged modules
        for path, source in changed.items():
            (folder / "casty" / path).write_text(source, encoding="utf-8")


def load(path: Path) -> list[Mutant]:
    """All mutants of a table."""
    rows: dict[str, dict[str, Any]] = tomllib.loads(path.read_text(encoding="utf-8"))
    return [
        Mutant(
            name,
            tuple(_edit(name, each) for each in (row, *row.get("also", ()))),
            rules=tuple(row.get("rules", ())),
            killed_by=tuple(row.get("killed_by", ())),
            nonstrict=tuple(row.get("nonstrict", ())),
            layers=tuple(row.get("layers", ())),
            seeds=row.get("seeds"),
            only_with=tuple(row.get("only_with", ())),
            raises=row.get("raises", ""),
        )
        for name, row in rows.items()
    ]


def note_seeds(path: Path, name: str, seeds: int) -> None:
    """Writes into a simulator's table how many seeds it took to kill that mutant."""
    before, head, after = path.read_text(encoding="utf-8").partition(f'["{name}"]\n')
    entry, blank, rest = after.partition("\n\n")  # a second change follows after an empty line
    kept = [line for line in entry.splitlines() if not line.startswith("seeds = ")]
    text = "\n".join([*kept, f"seeds = {seeds}"])
    path.write_text(f"{before}{head}{text}{blank or '\n'}{rest}", encoding="utf-8")


def _edit(name: str, row: dict[str, Any]) -> Edit:
    """Raises `ValueError` unless the row says in exactly one way what to do."""
    given = [key for key in ("remove", "find", "replace", "before", "after") if key in row]
    match given:
        case ["remove"]:
            return Edit(name, row["at"], row["remove"].strip("\n"), "replace", "")
        case ["find", ("replace" | "before" | "after") as verb]:
            return Edit(name, row["at"], row["find"].strip("\n"), verb, row[verb].strip("\n"))
        case _:
            raise ValueError(f"{name}: needs remove, or find and one of replace, before and after, not {given}")


def broken(mutant: Mutant, cases: Mapping[str, Case]) -> tuple[str, ...]:
    """The rules that it breaks: those it names, else the first of each case that finds it."""
    return mutant.rules or tuple(dict.fromkeys(cases[id].rules[0] for id in mutant.killed_by))

"""Compares the results of several runs side by side, as a text table or an HTML page."""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from textwrap import wrap
from typing import Any, NamedTuple
from urllib.parse import quote

from conformance.case import GROUPS
from conformance.outcome import State
from conformance.report.files import NAMES
from conformance.report.html import render
from conformance.report.results import count_cases, scope_name, states_by_case, verdict_label
from conformance.report.text import WIDTH
from conformance.strings import printable

type Json = Mapping[str, Any]

_ABSENT = "·"
_TITLE_WIDTH_MIN = 20


class _Row(NamedTuple):
    """A case with its state in each run, which is None where it did not run."""

    id: str
    title: str
    states: list[str | None]

    @property
    def differs(self) -> bool:
        """Whether the runs that include the case disagree."""
        return len(set(self.states) - {None}) > 1


class _Group(NamedTuple):
    """A group of cases, with the number that passed in each run."""

    name: str
    passed: list[str]
    rows: list[_Row]


def table(
    runs: Sequence[Json], paths: Sequence[Path] = (), *, is_whole: bool = False, width: int = WIDTH
) -> str:
    """Format a text table with a column per run and a row per case.

    Args:
        runs: The contents of each run's `results.json`.
        paths: The file or directory from which each run was read, if known.
        is_whole: Whether to include the cases that passed in every run.
        width: The number of columns to fit, by wrapping the titles. Many runs may need more.
    """
    names = [printable(name) for name in _names(runs, paths)]
    verdicts = _verdicts(runs)
    columns = zip(names, *verdicts.values(), strict=True)
    cell_widths = [max(len(State.HARNESS_ERROR), *map(len, column)) + 2 for column in columns]
    indent = " " * 9
    left_width = max(width - sum(cell_widths), len(indent) + _TITLE_WIDTH_MIN)

    def line(left: str, cells: Sequence[str | None]) -> str:
        padded = ((cell or _ABSENT).rjust(size) for cell, size in zip(cells, cell_widths, strict=True))
        return left.ljust(left_width) + "".join(padded)

    lines = [line("", names)]
    for group in _groups(runs):
        lines.append(line(group.name, group.passed))
        for row in group.rows:
            if is_whole or set(row.states) - {State.PASS, None}:
                label = f"  {row.id:<6} "
                first, *rest = wrap(row.title, left_width, initial_indent=label, subsequent_indent=indent)
                lines += [line(first, row.states), *rest]
    lines += ["", *(line(name, cells) for name, cells in verdicts.items())]
    if len({run["impl"] for run in runs}) < len(runs):
        lines.append("")
        for name, run in zip(names, runs, strict=True):
            lines += [f"{name}: {shlex.join(run['command'])}", f"  seed {run['seed']}, ended {run['ended']}"]
    return printable("\n".join(lines))


def page(runs: Sequence[Json], reports: Sequence[str | None], paths: Sequence[Path] = ()) -> str:
    """Render an HTML page that compares several runs.

    Args:
        runs: The contents of each run's `results.json`.
        reports: The URL of each run's `report.html`, or None if it has none.
        paths: The file or directory from which each run was read, if known.
    """
    return render(
        "compare.html",
        runs=runs,
        reports=reports,
        names=_names(runs, paths),
        verdicts=_verdicts(runs),
        groups=_groups(runs),
        count_cases=count_cases,
    )


def report_url(results: Path, page: Path) -> str | None:
    """Return the URL, relative to `page`, of the report that belongs to a `results.json` or its directory."""
    if not results.is_dir() and results.name != NAMES["results"]:
        return None  # The report beside a renamed copy may be that of a later run.
    report = (results if results.is_dir() else results.parent) / NAMES["report"]
    return quote(os.fsencode(os.path.relpath(report, page.parent))) if report.exists() else None


def _verdicts(runs: Sequence[Json]) -> dict[str, list[str]]:
    """Return the rows that summarize the runs, by heading. A cell is empty if a run lacks that property."""
    rows = {"level or profile": [scope_name(run) for run in runs]}
    properties = [{each["name"]: verdict_label(each) for each in run["safety"]} for run in runs]
    for name in dict.fromkeys(name for column in properties for name in column):
        rows[name] = [column.get(name, "") for column in properties]
    rows["verdict"] = [verdict_label(run) for run in runs]
    return rows


def _groups(runs: Sequence[Json]) -> list[_Group]:
    columns = [states_by_case(run) for run in runs]
    groups: list[_Group] = []
    for name, ids in _by_group(runs):
        rows = [_Row(id, _title(runs, id), [column.get(id) for column in columns]) for id in ids]
        groups.append(_Group(name, [_passed(column, ids) for column in columns], rows))
    return groups


def _passed(column: Mapping[str, str], ids: Sequence[str]) -> str:
    """Count the given cases that passed in one run, as in "3 of 4". Return "" if none of them applied."""
    states = [column[id] for id in ids if column.get(id, State.SKIP) != State.SKIP]
    return f"{states.count(State.PASS)} of {len(states)}" if states else ""


def _names(runs: Sequence[Json], paths: Sequence[Path]) -> list[str]:
    """Return a column heading for each run: the implementation's name, with a label if several runs share it.

    The label is the part in which the runs' paths differ, such as `before` and `after`, or else a number.
    """
    places = [Path(os.path.abspath(path.parent if path.name == NAMES["results"] else path)) for path in paths]
    labels = [str(number) for number in range(1, len(runs) + 1)]
    if len(set(places)) == len(runs) > 1:
        while len({place.name for place in places}) == 1:
            places = [place.parent for place in places]
        common = os.path.commonpath([place.parent for place in places])
        labels = [str(place.relative_to(common)) for place in places]
    impls = [str(run["impl"]) for run in runs]
    return [f"{impl} ({labels[at]})" if impls.count(impl) > 1 else impl for at, impl in enumerate(impls)]


def _by_group(runs: Sequence[Json]) -> Iterator[tuple[str, list[str]]]:
    """Yield each group's name and the sorted ids of its cases that appear in any of the runs."""
    letters = {group: letter for letter, group in GROUPS.items()}
    cases = {id: case for run in runs for id, case in run["cases"].items()}
    groups = [*GROUPS.values(), *sorted({case["group"] for case in cases.values()} - letters.keys())]
    for group in groups:
        ids = sorted((id for id, case in cases.items() if case["group"] == group), key=_order)
        if ids:
            yield group, ids


def _order(id: str) -> tuple[str, str]:
    return id[0], id[2:].zfill(4)


def _title(runs: Sequence[Json], id: str) -> str:
    return next(str(run["cases"][id]["title"]) for run in runs if id in run["cases"])

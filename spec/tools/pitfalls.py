"""Write `pitfalls.md` from `pitfalls.toml`, and check that each test and rule it names exists."""

import ast
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from spec.tools.protocol import Protocol

ROOT = Path(__file__).resolve().parents[2]
ROWS = 82

_HEAD = """\
# Pitfalls

These mistakes are easy to make in Raft. Each cites the rules that forbid it.
`python spec/generate.py` writes this page from [pitfalls.toml](pitfalls.toml), which also says which property
each mistake breaks, and which tests or structures of the code guard against it.
"""


@dataclass(frozen=True, slots=True)
class Pitfall:
    """A known implementation mistake, with what it breaks and what prevents it in Casty."""

    number: int
    group: str
    title: str
    invariant: str
    rules: tuple[str, ...] = ()
    tests: tuple[str, ...] = ()
    """The tests that cover the pitfall, each as ``tests/path.py::function``."""
    prevented: str = ""


def load(path: Path) -> list[Pitfall]:
    """Parse the rows of `pitfalls.toml`. Raise `ValueError` if a key is missing or unknown."""
    rows: list[dict[str, Any]] = tomllib.loads(path.read_text(encoding="utf-8"))["pitfalls"]
    for row in rows:
        row |= {key: tuple(row.get(key, ())) for key in ("rules", "tests")}
    try:
        return [Pitfall(**row) for row in rows]
    except TypeError as error:
        raise ValueError(f"{path.name}: {error}") from error


def page(pitfalls: Sequence[Pitfall], protocol: Protocol) -> str:
    """Return the text of `pitfalls.md`. Raise `ValueError` if a row cites a missing test or rule."""
    rules = {rule.id: f"../../../{rule.link}" for rule in protocol.rules}
    if problems := list(_problems(pitfalls, rules)):
        raise ValueError("\n".join(f"pitfalls.toml: {problem}" for problem in problems))
    parts = [_HEAD]
    for group in dict.fromkeys(pitfall.group for pitfall in pitfalls):
        rows = [pitfall for pitfall in pitfalls if pitfall.group == group]
        parts.append("\n".join([f"## {group}\n", *(_row(pitfall, rules) for pitfall in rows)]) + "\n")
    return "\n".join(parts)


def _problems(pitfalls: Sequence[Pitfall], rules: Mapping[str, str]) -> Iterator[str]:
    if [pitfall.number for pitfall in pitfalls] != list(range(1, ROWS + 1)):
        yield f"expected rows 1 to {ROWS}, in this order"
    for pitfall in pitfalls:
        place = f"row {pitfall.number}"
        if not (pitfall.tests or pitfall.prevented):
            yield f"{place}: neither tests nor prevented"
        if not (pitfall.rules or pitfall.prevented):
            yield f"{place}: no rule forbids it"
        yield from (f"{place}: no rule {rule}" for rule in pitfall.rules if rule not in rules)
        yield from (f"{place}: no test {test}" for test in pitfall.tests if not _exists(test))


def _exists(test: str) -> bool:
    name, _, function = test.partition("::")
    return name.startswith("tests/") and function in _tests_in(ROOT / name)


@cache
def _tests_in(path: Path) -> frozenset[str]:
    """Return the names of the test functions in a file, with methods as ``Class::function``."""
    if not path.is_file():
        return frozenset()
    names: set[str] = set()
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, ast.ClassDef):
            names |= {f"{node.name}::{name}" for name in _functions(node.body)}
        names |= set(_functions([node]))
    return frozenset(names)


def _functions(body: Sequence[ast.stmt]) -> list[str]:
    functions = [node for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    return [node.name for node in functions if node.name.startswith("test_")]


def _row(pitfall: Pitfall, rules: Mapping[str, str]) -> str:
    links = ", ".join(f"[{rule}]({rules[rule]})" for rule in pitfall.rules)
    citation = f" ({links})" if links else ""
    return f"- {pitfall.title}{citation}."

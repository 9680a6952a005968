"""Every rule of guarantees.md has a test that cites it, and every cited rule exists."""

import ast
import re

import pytest

from tests.support import DOCS, ROOT, syntax_tree

RULE = re.compile(r"\[(ACTOR-\d+)\]")
PAGE = (DOCS / "reference" / "guarantees.md").read_text()


def rules() -> list[str]:
    """Return the rule ids in guarantees.md, in page order."""
    return re.findall(r"^### (ACTOR-\d+)$", PAGE, flags=re.MULTILINE)


def cited() -> set[str]:
    """Return the ACTOR rule ids that the docstrings of tests and of simulators cite."""
    found: set[str] = set()
    for path in (ROOT / "tests").rglob("test_*.py"):
        for node in ast.walk(syntax_tree(path)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
                found.update(RULE.findall(ast.get_docstring(node) or ""))
    for path in (ROOT / "tests" / "simulation").rglob("__init__.py"):
        found.update(RULE.findall(ast.get_docstring(syntax_tree(path)) or ""))
    return found


@pytest.mark.extended
def test_every_rule_is_cited_by_a_test_and_every_citation_is_a_rule() -> None:
    assert cited() == set(rules())


def test_the_rules_are_numbered_in_order() -> None:
    """Rule numbers are consecutive, except for those that the page lists as withdrawn."""
    (listed,) = re.findall(r"These rules are withdrawn: (.*)\.", PAGE)
    withdrawn = {int(number) for number in listed.split(",")}
    numbers = range(1, len(rules()) + len(withdrawn) + 1)
    assert rules() == [f"ACTOR-{number}" for number in numbers if number not in withdrawn]

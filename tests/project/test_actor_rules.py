"""Every rule of guarantees.md has a test that cites it, and every cited rule exists."""

from __future__ import annotations

import ast
import re

import pytest

from tests.support import DOCS, ROOT, syntax_tree

RULE = re.compile(r"\[(ACTOR-\d+)\]")
PAGE = (DOCS / "reference" / "guarantees.md").read_text()


def rules() -> list[str]:
    """The rules of the page, in its order."""
    return re.findall(r"^### (ACTOR-\d+)$", PAGE, flags=re.MULTILINE)


def cited() -> set[str]:
    """The rules that the docstrings of tests cite."""
    found: set[str] = set()
    for path in (ROOT / "tests").rglob("test_*.py"):
        for node in ast.walk(syntax_tree(path)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
                found.update(RULE.findall(ast.get_docstring(node) or ""))
    return found


@pytest.mark.extended
def test_every_rule_is_cited_by_a_test_and_every_citation_is_a_rule() -> None:
    """In both directions."""
    assert cited() == set(rules())


def test_the_rules_are_numbered_in_order() -> None:
    """So that one finds them. Only the numbers that the page calls withdrawn are missing."""
    (listed,) = re.findall(r"These rules are withdrawn: (.*)\.", PAGE)
    withdrawn = {int(number) for number in listed.split(",")}
    numbers = range(1, len(rules()) + len(withdrawn) + 1)
    assert rules() == [f"ACTOR-{number}" for number in numbers if number not in withdrawn]

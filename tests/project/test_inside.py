"""Tests reach the parts of a node or client only through the `inside.py` of each package."""

from __future__ import annotations

import re

from tests.support import ROOT

DIRECT_ACCESS = re.compile(r"\._parts\b(?<!self\._parts)|parts_of\b")

STANDALONE_PROGRAMS = {"tests/processes/greeting.py", "tests/processes/scribe.py"}
"""These run as scripts, and import nothing from the tests."""


def test_only_the_helper_modules_reach_inside() -> None:
    direct = {
        path.relative_to(ROOT).as_posix()
        for path in (ROOT / "tests").rglob("*.py")
        if path.name not in ("inside.py", "test_inside.py") and DIRECT_ACCESS.search(path.read_text("utf-8"))
    }
    assert direct == STANDALONE_PROGRAMS, "use or add a function in tests/<package>/inside.py"

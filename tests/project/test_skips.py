"""No test is left out silently: with `--no-unexpected-skips`, a test that does not run fails."""

import ast
import re
from pathlib import Path

import pytest

from tests.support import ROOT, needs, skips, syntax_tree

pytest_plugins = ["pytester"]

TESTS = ROOT / "tests"


LEFT_OUT = """
import pytest

def test_that_runs(): pass

@pytest.mark.skip(reason="no such moon today")
def test_with_a_mark(): pass

def test_from_within(): pytest.skip("too late in the day")

@pytest.fixture
def missing(): pytest.skip("nothing to set up")
def test_with_a_fixture(missing): pass

@pytest.mark.xfail(reason="it is broken")
def test_expected_to_fail(): assert False

@pytest.mark.xfail(reason="it was broken", strict=False)
def test_expected_to_fail_that_passes(): pass

@pytest.mark.needs("tshark")
def test_with_a_need(): pass
"""


@pytest.mark.extended
def test_each_test_that_does_not_run_fails_in_ci(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the option, any skipped test or module fails the run. Without it, they are only listed."""
    monkeypatch.setattr(needs, "why_missing", lambda name: f"{name} is not installed")
    pytester.makepyfile(
        test_ways=LEFT_OUT, test_module="import pytest; pytest.skip('no', allow_module_level=True)"
    )
    options = ("-p", "tests.support.skips", "-p", "no:xdist", "--continue-on-collection-errors")
    pytester.runpytest_inprocess(*options, skips.OPTION).assert_outcomes(passed=1, failed=3, errors=4)
    listed = pytester.runpytest_inprocess(*options)
    assert listed.ret == 0
    listed.stdout.fnmatch_lines(["*6 tests did not run*", "1 × tshark is not installed"])


def test_ci_accepts_deselected_tests_but_not_skipped_ones(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nmarkers = slow")
    pytester.makepyfile(test_ways=f"{LEFT_OUT}\n@pytest.mark.slow\ndef test_that_is_slow(): pass")
    options = ("-p", "tests.support.skips", "-p", "no:xdist", "-k", "that_is_slow or with_a_mark")
    pytester.runpytest_inprocess(*options, skips.OPTION, "-m", "not slow").assert_outcomes(errors=1)


FOR_SOME_PLATFORMS = """
import sys

import pytest

from tests.support.skips import PLATFORMS

OTHERS = [name for name in PLATFORMS if name != sys.platform]

@pytest.mark.platforms(sys.platform, reason="needs this system")
def test_for_this_platform(): pass

@pytest.mark.platforms(sys.platform, reason="needs this system")
def test_for_this_platform_that_skips_itself(): pytest.skip("too late in the day")

@pytest.mark.platforms(*OTHERS, reason="needs another system")
def test_for_other_platforms(): assert False

@pytest.mark.platforms("windows", reason="is misspelled")
def test_for_an_unknown_platform(): pass

@pytest.mark.platforms(sys.platform)
def test_without_a_reason(): pass
"""


@pytest.mark.extended
def test_ci_accepts_a_skip_on_the_platforms_that_a_marker_excludes(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_platforms=FOR_SOME_PLATFORMS)
    result = pytester.runpytest_inprocess("-p", "tests.support.skips", "-p", "no:xdist", skips.OPTION)
    result.assert_outcomes(passed=1, failed=1, skipped=1, errors=2)
    result.stdout.fnmatch_lines(["1 × only on * and *: needs another system"])


@pytest.mark.extended
def test_pytest_finds_each_function_that_is_called_a_test() -> None:
    """Pytest silently ignores a test that is nested, is defined twice, or is in a wrongly named module."""
    lost: list[str] = []
    paths = sorted(TESTS.rglob("*.py"))
    assert Path(__file__).resolve() in paths
    for path in paths:
        found = re.findall(r"^( *)(?:async )?def (test_\w+)", path.read_text(encoding="utf-8"), re.MULTILINE)
        if path.name.startswith("test_") and len({name for indent, name in found if not indent}) == len(found):
            continue  # Parsing every file would take seconds.
        tree = syntax_tree(path)
        seen: set[str] = set()
        collected = tree.body if path.name.startswith("test_") else []
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_"):
                if node not in collected or node.name in seen:
                    lost.append(f"{path}:{node.lineno}: {node.name}")
                seen.add(node.name)
    assert lost == []

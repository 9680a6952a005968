"""What pytest does in a checkout when it is started without `tools/dev`."""

from __future__ import annotations

import shutil

import pytest

from tests.support import ROOT

pytest_plugins = ["pytester"]
pytestmark = [pytest.mark.processes, pytest.mark.extended]

ONE_TEST_PER_TIER = """
import pytest

def test_quick(): pass

@pytest.mark.extended
def test_extended(): pass

@pytest.mark.slow
def test_slow(): pass
"""


@pytest.fixture
def checkout(pytester: pytest.Pytester) -> pytest.Pytester:
    """A project with Casty's pytest configuration, and one test in each tier."""
    shutil.copytree(ROOT / "tests" / "support", pytester.path / "tests" / "support")
    for file in ("pyproject.toml", "tests/__init__.py", "tests/conftest.py", "tests/dependencies.py"):
        shutil.copy(ROOT / file, pytester.path / file)
    (pytester.path / "tests" / "test_tiers.py").write_text(ONE_TEST_PER_TIER)
    return pytester


@pytest.mark.slow_except("serial")
@pytest.mark.parametrize("option", ["--quiet", "--numprocesses=1"], ids=["serial", "xdist"])
def test_bare_pytest_runs_the_quick_tests_and_says_so(checkout: pytest.Pytester, option: str) -> None:
    result = checkout.runpytest_subprocess(option)
    result.assert_outcomes(passed=1)
    result.stdout.fnmatch_lines(["*quick tests*`pytest tests`*"])


@pytest.mark.slow_except("tests-3")
@pytest.mark.parametrize(("argument", "passed"), [("tests", 3), ("-mnot slow", 2), ("-ktiers", 3), ("--lf", 3)])
def test_an_explicit_selection_loses_no_tests(checkout: pytest.Pytester, argument: str, passed: int) -> None:
    result = checkout.runpytest_subprocess(argument)
    result.assert_outcomes(passed=passed)
    result.stdout.no_fnmatch_line("*quick tests*")


def test_missing_packages_cause_one_message(checkout: pytest.Pytester) -> None:
    pyproject = checkout.path / "pyproject.toml"
    pyproject.write_text(pyproject.read_text().replace("\ndev = [", '\ndev = ["absent-a>=1", "absent-b",'))
    result = checkout.runpytest_subprocess()
    assert result.ret == 1
    assert result.outlines == []
    assert "absent-a, absent-b" in result.errlines[0]
    assert result.errlines[-1].strip() in (ROOT / "CONTRIBUTING.md").read_text()

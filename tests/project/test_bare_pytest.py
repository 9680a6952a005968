"""What pytest does in a checkout when it is started without `tools/dev`."""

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
@pytest.mark.parametrize(("argument", "passed"), [("tests", 3), ("-mnot slow", 2), ("-ktiers", 3), ("--lf", 0)])
def test_an_explicit_selection_replaces_the_quick_tests(
    checkout: pytest.Pytester, argument: str, passed: int
) -> None:
    result = checkout.runpytest_subprocess(argument)
    result.assert_outcomes(passed=passed)
    result.stdout.no_fnmatch_line("*quick tests*")


CLUSTER_TESTS = """
import gc, sys, weakref

clusters = weakref.WeakSet()

def test_first(cluster):
    cluster.frame = sys._getframe()  # as the traceback of an actor's failure would
    clusters.add(cluster)

def test_second():
    gc.collect()
    assert not clusters
"""


def test_a_finished_test_does_not_keep_its_cluster_in_memory(checkout: pytest.Pytester) -> None:
    checkout.makepyfile(**{"tests/test_cluster": CLUSTER_TESTS})
    checkout.runpytest_subprocess("tests/test_cluster.py").assert_outcomes(passed=2)


OVERLAPPING_TESTS = """
import time, pytest

@pytest.mark.parametrize("number", [pytest.param(n, marks=pytest.mark.alone) for n in (0, 1)] + [2, 3, 4, 5])
def test_overlap(number, pytestconfig):
    began = time.monotonic()
    time.sleep(0.3)
    (pytestconfig.rootpath / f"{number}.span").write_text(f"{began} {time.monotonic()}")
"""


def test_no_other_test_runs_beside_one_that_is_marked_alone(checkout: pytest.Pytester) -> None:
    checkout.makepyfile(**{"tests/test_overlap": OVERLAPPING_TESTS})
    checkout.runpytest_subprocess("-n3", "--dist=worksteal", "tests/test_overlap.py").assert_outcomes(passed=6)
    spans = [[*map(float, (checkout.path / f"{number}.span").read_text().split())] for number in range(6)]
    for began, ended in spans[:2]:
        assert [span for span in spans if span[0] < ended and began < span[1]] == [[began, ended]]


INTERRUPTED_TESTS = """
import os, signal, time

def test_passes(): pass

def test_is_interrupted_once(pytestconfig):
    if not os.path.exists("interrupted"):
        open("interrupted", "w").close()
        os.kill(os.getppid() if hasattr(pytestconfig, "workerinput") else os.getpid(), signal.SIGINT)
        time.sleep(60)

def test_is_not_reached(): pass
"""


@pytest.mark.slow_except("-n0")
@pytest.mark.parametrize("workers", ["-n0", "-n1"])
def test_last_failed_resumes_an_interrupted_run(checkout: pytest.Pytester, workers: str) -> None:
    checkout.makepyfile(**{"tests/test_interrupted": INTERRUPTED_TESTS})
    assert (
        checkout.runpytest_subprocess(workers, "tests/test_interrupted.py").ret == pytest.ExitCode.INTERRUPTED
    )
    result = checkout.runpytest_subprocess("--last-failed", "--verbose")
    result.assert_outcomes(passed=2)
    result.stdout.no_fnmatch_line("*test_passes*")
    (checkout.path / ".pytest_cache/v/cache/lastfailed").write_text('{"tests/test_renamed.py::test": true}')
    checkout.runpytest_subprocess(workers, "--last-failed").assert_outcomes(passed=0)


@pytest.mark.parametrize("ci", ["", "true"], ids=["contributor", "ci"])
def test_only_ci_installs_the_programs_that_the_selected_tests_need(checkout, monkeypatch, ci: str) -> None:
    programs = checkout.mkdir("programs")
    scripts = {"sudo": 'exec "$@"', "apt-get": 'echo "$*" >>apt.log'}
    for name, script in scripts.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}")
        (programs / name).chmod(0o755)
    (programs / "env").symlink_to(shutil.which("env"))
    monkeypatch.setenv("PATH", str(programs))
    monkeypatch.setenv("CI", ci)
    tests = "".join(f"@pytest.mark.needs('{name}')\ndef test_{name}(): pass\n" for name in ("strace", "wine"))
    checkout.makepyfile(**{"tests/test_needs": f"import pytest\n{tests}"})

    result = checkout.runpytest_subprocess("--check-needs", "--collect-only", "-k", "test_strace")
    if ci:
        assert result.ret == 0
        assert (checkout.path / "apt.log").read_text().endswith("--no-install-recommends strace\n")
    else:
        assert result.ret == 1
        result.stdout.fnmatch_lines(["*apt-get install strace*"])
        assert not (checkout.path / "apt.log").exists()


def test_missing_packages_cause_one_message(checkout: pytest.Pytester) -> None:
    pyproject = checkout.path / "pyproject.toml"
    pyproject.write_text(pyproject.read_text().replace("\ndev = [", '\ndev = ["absent-a>=1", "absent-b",'))
    result = checkout.runpytest_subprocess()
    assert result.ret == 1
    assert result.outlines == []
    assert "absent-a, absent-b" in result.errlines[0]
    assert result.errlines[-1].strip() in (ROOT / "CONTRIBUTING.md").read_text()

"""Tests that need another system, other versions of packages, or a program from conda-forge."""

import os
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.commands import run_command

# With its cache, the inner run would change what --last-failed selects in the outer one.
PYTEST = "-m pytest -p no:cacheprovider --quiet"
NO_SKIPS = f"{PYTEST} --no-unexpected-skips"
VALUE_LIMITS = "tests/serialization/test_value_limits.py"
OLDEST_MSGPACK = "1.2.1"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(7200)]


def provide(program: str, package: str) -> str:
    """Return the path of a program from conda-forge, or only its name if micromamba is missing."""
    return run_command(".ci/provide", program, package).splitlines()[-1]


@pytest.mark.alone
@pytest.mark.needs("chromium", "curl", "strace", "tshark")
def test_the_tests_of_the_library_cover_it(tmp_path: Path) -> None:
    others = ["simulation", "conformance", "mutants", "runs", "tools", "project/test_typing.py"]
    ignored = [f"--ignore=tests/{path}" for path in others]
    variables = {"COVERAGE_RCFILE": str(ROOT / "pyproject.toml"), "COVERAGE_FILE": str(tmp_path / "data")}
    workers = f"--numprocesses={min(8, 2 * os.process_cpu_count())} --dist=worksteal"
    run_command(f"coverage run {NO_SKIPS} {workers} tests", *ignored, CASTY_TEST_SEEDS="1", **variables)
    run_command("coverage combine --quiet", **variables)
    run_command("coverage report", **variables)


@pytest.mark.alone
def test_the_quick_tests_pass_in_a_fresh_clone_with_the_newest_tools(tmp_path: Path) -> None:
    run_command("git clone --quiet .", tmp_path)
    scripts = sysconfig.get_path("scripts")
    # The programs of this environment could stand in for one that uv has not installed.
    path = os.pathsep.join(folder for folder in os.get_exec_path() if folder != scripts)
    variables = {"PATH": path, "UV_PYTHON": os.path.realpath(sys.executable), "CASTY_TEST_SEEDS": "1"}
    run_command("env", Path(scripts, "uv"), "run", "pytest", "--numprocesses=auto", cwd=tmp_path, **variables)


def test_the_limits_on_values_hold_with_msgpack_in_pure_python() -> None:
    run_command(f"python {PYTEST} {VALUE_LIMITS}", MSGPACK_PUREPYTHON="1", CASTY_TEST_SEEDS="1")


@pytest.mark.parametrize("requirement", [f"msgpack=={OLDEST_MSGPACK}", "msgpack"], ids=["oldest", "newest"])
def test_the_limits_on_values_hold_with_another_msgpack(requirement: str, tmp_path: Path) -> None:
    run_command("uv pip install --target", tmp_path, "--python", sys.executable, requirement)
    tests = f"{VALUE_LIMITS} tests/wire/test_hostile.py"
    run_command(f"python {PYTEST} {tests}", PYTHONPATH=str(tmp_path), CASTY_TEST_SEEDS="6")


@pytest.mark.alone
@pytest.mark.needs("wine")
def test_the_smoke_tests_pass_on_python_for_windows() -> None:
    run_command(f".ci/wine {NO_SKIPS} tests/smoke")


@pytest.mark.alone
def test_the_quick_tests_and_the_smoke_tests_pass_under_an_imitation_of_macos() -> None:
    """Skips are expected among the quick tests, because the imitation hides /proc and other things."""
    variables = {"PYTHONPATH": str(ROOT / "tests/support/macos"), "CASTY_TEST_SEEDS": "1"}
    run_command(f"python {PYTEST} --numprocesses=auto --dist=worksteal", **variables)
    run_command(f"python {NO_SKIPS} tests/smoke", **variables)


def test_the_archive_works_on_a_real_s3_server() -> None:
    run_command(f"python {NO_SKIPS} tests/archive/s3", CASTY_WEED=provide("weed", "seaweedfs=4.18"))


def test_helm_accepts_the_chart() -> None:
    run_command(f"python {NO_SKIPS} tests/chart", CASTY_HELM=provide("helm", "kubernetes-helm=4.2.*"))


def test_actionlint_accepts_the_github_workflows() -> None:
    run_command("env", provide("actionlint", "actionlint=1.7.*"))


def test_the_decoder_of_values_survives_ten_minutes_of_fuzzing(tmp_path: Path) -> None:
    """An input that fails is kept in the test's temporary directory."""
    python = provide("python3.14", "python=3.14.*")  # atheris has no build for a newer one
    packages = "--constraint tools/constraints.txt atheris==3.1.0 msgpack pydantic"
    run_command(f"uv pip install {packages} --target", tmp_path, "--python", python)
    # That Python cannot parse the lazy imports in casty/__init__.py, which the decoder does not need.
    shutil.copytree(ROOT / "casty", tmp_path / "casty")
    (tmp_path / "casty/__init__.py").write_bytes(b"")
    (tmp_path / "corpus").mkdir()
    options = "-max_total_time=600 -max_len=600 -timeout=60 -entropic_scale_per_exec_time=1"
    fuzzer = [python, "-m", "tests.serialization.fuzz", "corpus", *options.split()]
    run_command("env", *fuzzer, cwd=tmp_path, PYTHONPATH=str(ROOT))

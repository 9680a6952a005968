"""`tools/dev` accepts paths relative to the caller, and creates an environment if there is no usable one."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import ROOT

SAYS = """#!/bin/sh
[ "$1" = -c ] || echo "$(basename "$0") in $(pwd -P): $*"
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A checkout in which every command prints its directory and its arguments."""
    root = tmp_path.resolve() / "a checkout"
    programs = root / ".venv" / "bin"
    programs.mkdir(parents=True)
    (root / "tools").mkdir()
    (root / "tests" / "raft").mkdir(parents=True)
    (root / "tests" / "raft" / "test_log.py").touch()
    shutil.copy(ROOT / "tools" / "dev", root / "tools")
    (root / "pyproject.toml").write_text("the same")
    for group in ("dev", "run"):
        (programs.parent / f"installed-{group}").write_text("the same")
    for name in ("python", "casty", "conformance"):
        (programs / name).write_text(f"{SAYS}# {programs}/python")
        (programs / name).chmod(0o755)
    return root


def output_of(program: Path | str, *arguments: str, cwd: Path) -> str:
    environment = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    environment |= {"CASTY_WORKERS": "0", "CDPATH": str(cwd)}
    command = [str(program), *arguments]
    ended = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
    assert ended.stderr == ""
    return ended.stdout.strip()


def test_paths_are_relative_to_the_caller(checkout: Path) -> None:
    """Without a path, `test` runs the quick tests."""
    here, dev = checkout / "tests" / "raft", "../../tools/dev"
    assert output_of(dev, "run", "python", "x.py", cwd=here) == f"python in {here}: x.py"
    assert output_of(dev, "demo", "--keep", "x", cwd=here) == f"casty in {here}: demo --keep x"
    assert output_of(dev, "conformance", "list", cwd=here) == f"conformance in {here}: list"
    pytest_here = f"python in {here}: -m pytest --numprocesses=0 --dist=worksteal"
    assert output_of(dev, "test", "test_log.py::test_x", cwd=here) == f"{pytest_here} test_log.py::test_x"
    quick = "-m not extended and not slow"
    assert output_of(dev, "test", "-k", "x", cwd=here) == f"{pytest_here} {quick} -k x {checkout}/tests"


PYTHON = rf"""#!/bin/sh
case "$1 $2" in
"-c import fcntl"*)
    exec "{sys.executable}" "$@"
    ;;
"-m venv")
    mkdir -p "$4/bin"
    cp "$0" "$4/bin/python"
    cp "$0" "$4/bin/pip"
    ;;
"-m pip")
    printf '#!/bin/sh\n# %s/.venv/bin/python\n' "$PWD" >.venv/bin/casty
    chmod +x .venv/bin/casty
    ;;
esac
"""
"""Imitates Python: creates environments and installs Casty. Real Python locks the environment."""


@pytest.fixture
def machine(tmp_path: Path) -> dict[str, str]:
    """The environment variables of a machine with only this Python and no home directory."""
    programs = tmp_path / "programs"
    programs.mkdir()
    for name in ("basename", "chmod", "cmp", "cp", "dirname", "grep", "ln", "mkdir", "readlink", "rm", "sh"):
        (programs / name).symlink_to(shutil.which(name) or pytest.fail(f"{name} is missing"))
    (programs / "python3").write_text(PYTHON)
    (programs / "python3").chmod(0o755)
    return {"PATH": str(programs)}


def errors_of(checkout: Path, environment: dict[str, str], *arguments: str) -> str:
    """The standard error of `tools/dev`."""
    command = [str(checkout / "tools" / "dev"), *arguments]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return ended.stderr


def test_a_moved_or_copied_checkout_gets_its_own_environment(checkout: Path, machine: dict[str, str]) -> None:
    """The copied environment would run the code at the old place, or nothing."""
    shutil.rmtree(checkout / ".venv")
    errors_of(checkout, machine, "demo")
    copy = checkout.with_name("a copy")
    shutil.copytree(checkout, copy, symlinks=True)
    assert "creating .venv" in errors_of(copy, machine, "demo")
    assert errors_of(copy, machine, "demo") == ""


def test_two_calls_at_the_same_time_create_one_environment(checkout: Path, machine: dict[str, str]) -> None:
    """CI starts several steps in parallel. Two installations in one environment destroy each other's files."""
    shutil.rmtree(checkout / ".venv")
    with ThreadPoolExecutor() as threads:
        calls = [threads.submit(errors_of, checkout, machine, "demo") for _ in range(4)]
        errors = [call.result() for call in calls]
    assert sum("creating .venv" in error for error in errors) == 1, errors


def test_a_missing_python_gives_one_error(checkout: Path, machine: dict[str, str]) -> None:
    environment = machine | {"CASTY_PYTHON": "python2"}
    with pytest.raises(subprocess.CalledProcessError) as raised:
        errors_of(checkout, environment, "demo")
    assert raised.value.returncode == 1
    assert raised.value.stderr.splitlines() == [
        "tools/dev: CASTY_PYTHON=python2: expected Python 3.12 or newer with the venv module"
    ]

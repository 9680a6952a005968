"""The linters, the type checkers and the builds accept the checkout."""

import shlex
import sys

import pytest

from tests.support import ROOT
from tests.support.commands import run_command

SHELL_SCRIPTS = [ROOT / "tools/dev", *ROOT.glob(".ci/[!.]*"), *ROOT.glob("casty/docs/**/*.sh")]
COMMANDS = {
    "lint-style": "ruff check .",
    "lint-format": "ruff format --check .",
    "lint-imports": "lint-imports --no-cache",
    "lint-shell": shlex.join(["shellcheck", *map(str, SHELL_SCRIPTS)]),
    "types-mypy": "mypy",
    "types-pyright": shlex.join(["basedpyright", "--pythonpath", sys.executable]),
    # In a shared cache, the results for the two platforms would replace each other.
    "types-windows": (
        "mypy --platform win32 --cache-dir .mypy_cache/win32 --exclude casty/docs casty tools/wire_dump"
    ),
    "generated-spec": "python spec/generate.py --check",
    "generated-manual": "python tools/references.py --check",
    "docs": "tools/dev docs",
    "wheel": "python tools/check_wheel.py",
}


@pytest.mark.extended
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", COMMANDS)
def test_the_checkout_passes(name: str) -> None:
    run_command(COMMANDS[name], PIP_CONSTRAINT=(ROOT / "tools/constraints.txt").as_uri())


@pytest.mark.slow
@pytest.mark.needs("promtool", "systemd")
def test_prometheus_and_systemd_accept_the_deployment_files() -> None:
    run_command("python tools/deploy_check rules systemd")

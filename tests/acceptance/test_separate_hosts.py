"""An application with several modules works on several hosts, however it is installed."""

import os
import shutil
import site
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import ROOT

APPLICATION = Path(__file__).parent / "chat"


def flat_modules(directory: Path) -> list[str]:
    """Copy the application as top-level modules, and return the command template that runs one."""
    for name in ("server.py", "client.py", "models.py"):
        source = (APPLICATION / name).read_text()
        (directory / name).write_text(source.replace("from .models ", "from models "))
    return [sys.executable, "-u", "{}.py"]


def installed_package(directory: Path) -> list[str]:
    """Install the application in a new virtual environment, and return the command template that runs it."""
    environment = directory / "venv"
    venv.create(environment, symlinks=True)
    site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    shutil.copytree(APPLICATION, site_packages / "chat")
    (site_packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
    return [str(environment / "bin" / "python"), "-u", "-m", "chat.{}"]


def check_deployment(install: Callable[[Path], list[str]], directory: Path) -> None:
    """Install the application in a new directory, and run `deployment.py` on it."""
    from conformance.harness.node.prerequisites import UNSHARE  # The suite cannot be imported on Windows.

    directory.mkdir()
    done = subprocess.run(
        [*UNSHARE, sys.executable, "-m", "tests.acceptance.deployment", *install(directory)],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    assert "Traceback" not in done.stdout, done.stdout


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.platforms("linux", reason="needs network namespaces")
@pytest.mark.needs("namespaces")
def test_cluster_examples_run_on_separate_hosts(tmp_path: Path) -> None:
    """The cluster forms around a late seed, exchanges dataclasses, and survives a rolling restart in memory.

    HELLO-19: A fourth host is refused, and both ends log the remedy.
    """
    # A deployment mostly waits for the default timeouts, so both run at the same time.
    with ThreadPoolExecutor() as threads:
        flat = threads.submit(check_deployment, flat_modules, tmp_path / "flat")
        installed = threads.submit(check_deployment, installed_package, tmp_path / "installed")
    flat.result()
    installed.result()

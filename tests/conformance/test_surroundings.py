"""Tests that the conformance suite ignores the user's own project, and can trace nodes or says why not."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

import conformance

pytestmark = [pytest.mark.processes, pytest.mark.extended]

PACKAGE: Final = Path(conformance.__file__).parent
NODE: Final = (sys.executable, str(PACKAGE / "minimal" / "node.py"))


def contents(folder: Path, *, but: Path) -> set[Path]:
    """Return all paths in `folder`, except for the directory `but` and Python's bytecode caches."""
    return {
        path for path in folder.rglob("*") if "__pycache__" not in path.parts and not path.is_relative_to(but)
    }


def run_python(*arguments: str, folder: Path, prefix: Sequence[str] = (), **variables: str) -> str:
    """Run Python in `folder` with extra environment variables, require success, and return its output."""
    done = subprocess.run(
        [*prefix, sys.executable, *arguments],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return done.stdout


def test_suite_ignores_the_project_in_which_it_is_installed_and_run(tmp_path: Path) -> None:
    project = tmp_path / 'l\'été "[1]" = $HOME'
    packages = project / ".venv" / "site-packages"
    shutil.copytree(PACKAGE, packages / "conformance")
    shutil.copytree(PACKAGE.parent / "spec", packages / "conformance" / "spec")  # as in the wheel
    for module in ("conftest", "argparse", "pytest", "queue", "signal", "struct"):
        (project / f"{module}.py").write_text(f"raise SystemExit('imported {module}.py')\n")
    (project / "pytest.ini").write_text("[pytest]\naddopts = --no-such-option\n")
    out = project / "conformance-results"
    before = contents(tmp_path, but=out)

    run_python(
        *("-m", "conformance", "run", "E-01", "--workers", "2", "--", *NODE),
        folder=project,
        PYTHONPATH=str(packages),
        PYTEST_ADDOPTS="--no-such-option",
    )

    assert 'name="E-01"' in (out / "junit.xml").read_text()
    assert contents(tmp_path, but=out) == before


START_NODES: Final = """
import asyncio, os, sys
from pathlib import Path
from conformance.harness.node.fork_server import ForkServer
from conformance.harness.node.process import NodeProcess

async def start(server):
    node = await NodeProcess.start(command, {}, Path(), ready_seconds=60, fork_server=server)
    print(node.pid, os.getpid())
    await node.end()

command = [sys.executable, "-IS", "node.py"]
server = ForkServer(command, ["json"], 60)
asyncio.run(start(None))
asyncio.run(start(server))
server.close()
"""
IDLE_NODE: Final = """
print('READY {"listen": "127.0.0.1:1", "node_id": "n1", "protocol": 2, "impl": "", "caps": []}', flush=True)
input()
"""


@pytest.mark.needs("strace")
def test_executed_and_forked_nodes_allow_the_suite_to_trace_them(tmp_path: Path) -> None:
    """Every node process calls `prctl(PR_SET_PTRACER)` with the suite's pid, so that strace can attach.

    The test observes the system call, because its effect shows only on a kernel with Yama.
    """
    (tmp_path / "node.py").write_text(IDLE_NODE)
    strace = ("strace", "-f", "--seccomp-bpf", "-o", "calls.txt", "-e", "trace=prctl")

    output = run_python("-c", START_NODES, folder=tmp_path, prefix=strace)

    calls = re.findall(r"(\d+) +prctl\(PR_SET_PTRACER, (\d+)", (tmp_path / "calls.txt").read_text())
    assert len(calls) == 2
    assert calls == [tuple(line.split()) for line in output.splitlines()]


@pytest.mark.needs("strace", "tmpfs")
def test_strace_that_cannot_attach_is_reported_with_advice(tmp_path: Path) -> None:
    """If strace may not attach to a process, the conformance suite names the `sysctl` setting that allows it.

    To imitate the restriction of Linux's Yama module, strace runs in its own user namespace, where it can trace
    only its children.
    """
    strace = tmp_path / "strace"
    strace.write_text(f'#!/bin/sh\nexec unshare --map-current-user {shutil.which("strace")} "$@"\n')
    strace.chmod(0o755)
    program = (
        "from conformance.harness.node.prerequisites import missing; print(missing(frozenset({'strace'})))"
    )

    output = run_python("-c", program, folder=tmp_path, PATH=f"{tmp_path}:{os.environ['PATH']}")

    assert "sysctl kernel.yama.ptrace_scope=0" in output

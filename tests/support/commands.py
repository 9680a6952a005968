"""Runs a command line on behalf of a test."""

import os
import shlex
import subprocess
import sysconfig
from collections.abc import Container
from pathlib import Path
from typing import Final

import pytest

from tests.support import ROOT

CLEANUP_SECONDS: Final = 30
"""How long an interrupted command may take to stop its nodes."""


def run_command(
    command: str, *arguments: str | Path, statuses: Container[int] = (0,), cwd: Path = ROOT, **variables: str
) -> str:
    """Run a program of the tests' environment or of the system, and return its output and errors as one text.

    `command` is split as by a shell, and `arguments` follow it unchanged. `variables` are added to the
    environment. An exit status that is not in `statuses` fails the test.
    """
    words = [*shlex.split(command), *map(str, arguments)]
    path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    with subprocess.Popen(
        words,
        cwd=cwd,
        env=os.environ | {"PATH": path} | variables,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as process:
        try:
            output, _ = process.communicate()
        except BaseException:
            process.terminate()  # a killed command would leave its nodes running
            try:
                process.communicate(timeout=CLEANUP_SECONDS)
            finally:
                process.kill()
            raise
    if process.returncode not in statuses:
        pytest.fail(f"$ {shlex.join(words)}\n{output}exit status {process.returncode}", pytrace=False)
    print(f"$ {shlex.join(words)}\n{output}")
    return output

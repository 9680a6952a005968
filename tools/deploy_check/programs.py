"""Run external programs, with installation hints for any that are missing."""

import shutil
import socket
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from stress.nodes import CheckError

CONDA: Final = "micromamba create -p DIR -c conda-forge kubernetes-client kubernetes-helm; add DIR/bin to PATH"
INSTALL: Final = {
    "prometheus": "apt-get install prometheus",
    "promtool": "apt-get install prometheus (since Debian 13: promtool)",
    "mount": "apt-get install mount",
    "systemd-analyze": "apt-get install systemd",
    "helm": CONDA,
    "kubectl": CONDA,
}


def require(names: Iterable[str]) -> None:
    """Raise CheckError, with installation instructions, if any of the named programs is missing."""
    missing = [f"{name} is missing: {INSTALL[name]}" for name in dict.fromkeys(names) if not shutil.which(name)]
    if missing:
        raise CheckError("\n".join(missing))


def run(*command: str | Path, given: str = "", may_fail: bool = False) -> str:
    """Run a command with `given` as its input, and return its combined standard output and error.

    Raises:
        CheckError: The command failed, and `may_fail` is false.
    """
    done = subprocess.run(
        command, input=given, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, encoding="utf-8", timeout=120
    )
    if done.returncode != 0 and not may_fail:
        raise CheckError(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout}")
    return done.stdout


@contextmanager
def server(folder: Path, *command: str) -> Iterator[None]:
    """Run a server for the duration of the block, with `folder` holding its working files and log."""
    with (
        (folder / f"{command[0]}.log").open("wb") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            yield
        finally:
            process.kill()


def free_address() -> str:
    """Return a loopback `host:port` address that is currently unused."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"

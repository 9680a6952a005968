"""Detects a command that runs the node under test as a child process, and says how to start it directly.

A *launcher*, such as `go run` or `npm start`, stays between the suite and the node. The suite would then trace
and measure the launcher, and see the launcher's exit status, so it could fail a correct node or pass a faulty
one. The process that the suite starts must therefore itself listen on the port that the node announces
(spec/launch.md). A command is refused only for breaking that rule, never for the name of its program, which
merely selects the advice.
"""

import contextlib
import os
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from conformance.harness.process_reaper import command_line

_PROC: Final = Path("/proc")
_TCP_LISTEN: Final = "0A"
"""The state of a listening socket in `/proc/net/tcp`."""

_BUILD_TOOLS: Final = frozenset(
    {
        "bazel",
        "cabal",
        "cargo",
        "dotnet",
        "go",
        "gradle",
        "gradlew",
        "make",
        "mvn",
        "mvnw",
        "sbt",
        "stack",
        "zig",
    }
)
_SCRIPT_RUNNERS: Final = frozenset({"npm", "npx", "pnpm", "yarn"})
_ENVIRONMENT_MANAGERS: Final = frozenset({"conda", "hatch", "pdm", "pipenv", "pixi", "poetry", "uv"})
_CONTAINER_ENGINES: Final = frozenset({"docker", "nerdctl", "podman"})

GENERAL_ADVICE: Final = (
    'start the node directly, or from a script that ends with `exec ./my-node "$@"`, '
    "and put no program such as `timeout` in front of it"
)
"""The advice for a shell script, and for any launcher that `advice_for` does not know."""


@dataclass(frozen=True, slots=True)
class Listener:
    """A process that holds the node's listening socket, but is not the one that the suite started."""

    command: str = ""
    """The process's command line, or an empty string if it belongs to another user."""
    launchers: tuple[str, ...] = ()
    """The programs of its ancestors below the suite, outermost first."""


def find_other_listener(pid: int, port: int) -> Listener | None:
    """Return the process that listens on a TCP port in place of the process `pid`.

    Returns:
        None if `pid` holds the listening socket itself, if nothing listens, or if the system does not tell.
    """
    owners: set[int] = set()
    try:
        if sys.platform == "linux":
            # psutil does not notice if /proc shows another PID namespace, in which `pid` means something else.
            if os.readlink(_PROC / "self") != str(os.getpid()):
                return None
            owners = _socket_owners(port)
            if not owners:
                return None
        if _is_listening(pid, port):
            return None
    except psutil.Error, OSError:
        return None  # For example, a node that is not dumpable hides its descriptors.
    # On macOS, only root may list the sockets of all processes at once.
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            if _is_listening(process.pid, port):
                return Listener(command_line(process), _ancestor_programs(process))
    if owners and os.geteuid() not in owners:
        return Listener()  # The descriptors of another user's process, as in a container, are hidden.
    return None


def advice_for(programs: Iterable[str]) -> str | None:
    """Return advice on starting the node directly, if `programs` has a known wrapper such as a build tool.

    Return None if none of the programs is known.
    """
    for program in programs:
        name = Path(program).name
        if name in _BUILD_TOOLS:
            return f"build the node first, and give the suite the program that `{name}` has built"
        if name in _SCRIPT_RUNNERS:
            return f"give the suite the command that `{name}` runs, such as `node server.js`"
        if name in _ENVIRONMENT_MANAGERS:
            return f"put `{name} run` before `conformance`, not before the node's command"
        if name in _CONTAINER_ENGINES:
            return f"run the suite inside the container, instead of starting the node with `{name}`"
    return None


def _is_listening(pid: int, port: int) -> bool:
    """Return whether a process holds a socket that listens on a TCP port. One that has exited holds none."""
    try:
        sockets = psutil.Process(pid).net_connections("tcp")
    except psutil.NoSuchProcess:
        return False
    return any(each.status == psutil.CONN_LISTEN and each.laddr.port == port for each in sockets)


def _socket_owners(port: int) -> set[int]:
    """Return the ids of the users whose sockets listen on a TCP port. psutil does not report them."""
    owners: set[int] = set()
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError):  # IPv6 may be disabled.
            _, *rows = (_PROC / "net" / table).read_text(encoding="ascii").splitlines()
            for row in rows:
                _, address, _, state, _, _, _, user, *_ = row.split()
                if state == _TCP_LISTEN and address.endswith(f":{port:04X}"):
                    owners.add(int(user))
    return owners


def _ancestor_programs(process: psutil.Process) -> tuple[str, ...]:
    """Return the programs through which the suite started `process`, outermost first.

    The result is empty if the process is not a descendant of the suite.
    """
    programs: list[str] = []
    with contextlib.suppress(psutil.Error):
        for ancestor in process.parents():
            if ancestor.pid == os.getpid():
                return tuple(reversed(programs))
            # Some programs, such as npm, replace their arguments with a title that has spaces.
            programs.append(command_line(ancestor).partition(" ")[0])
    return ()

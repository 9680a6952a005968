"""Detects a command that runs the node as another process, and says how to start the node directly.

A *launcher*, such as `go run` or `npm start`, stays between the suite and the node. The suite would then trace
and measure the launcher, and see the launcher's exit status, so it could fail a correct node or pass a faulty
one. The process that the suite starts must therefore hold the listening socket of its READY line
(spec/launch.md). Only that rule leads to a refusal. The names of programs merely select the advice.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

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
        None if `pid` holds the listening socket itself, if nothing listens, or if `/proc` does not tell.
    """
    try:
        if os.readlink(_PROC / "self") != str(os.getpid()):
            return None  # This /proc shows another PID namespace, in which `pid` means something else.
        owners = _listening_sockets(port)
        if not owners or not owners.keys().isdisjoint(_open_files(pid)):
            return None
        processes = sorted(int(name) for name in os.listdir(_PROC) if name.isdecimal())
    except OSError:
        return None
    for other in processes:
        with contextlib.suppress(OSError):
            if not owners.keys().isdisjoint(_open_files(other)):
                return Listener(_command_line(other), _ancestor_programs(other))
    if os.geteuid() not in owners.values():
        return Listener()  # The descriptors of another user's process, as in a container, are hidden.
    return None


def advice_for(programs: Iterable[str]) -> str | None:
    """Return how to do without the first well-known launcher among `programs`, or None if there is none."""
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


def _listening_sockets(port: int) -> dict[str, int]:
    """Return the owner's user id for each socket that listens on `port`, by its name in `/proc/PID/fd`."""
    owners: dict[str, int] = {}
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError):  # IPv6 may be disabled.
            _, *rows = (_PROC / "net" / table).read_text(encoding="ascii").splitlines()
            for row in rows:
                _, address, _, state, _, _, _, user, _, inode, *_ = row.split()
                if state == _TCP_LISTEN and address.endswith(f":{port:04X}"):
                    owners[f"socket:[{inode}]"] = int(user)
    return owners


def _open_files(pid: int) -> set[str]:
    """Return the names of a process's open files and sockets. A process that has exited has none."""
    names: set[str] = set()
    with contextlib.suppress(FileNotFoundError):
        for descriptor in (_PROC / str(pid) / "fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # It was closed just now.
                names.add(os.readlink(descriptor))
    return names


def _command_line(pid: int) -> str:
    words = (_PROC / str(pid) / "cmdline").read_bytes()
    return words.replace(b"\0", b" ").decode(errors="replace").strip()


def _ancestor_programs(pid: int) -> tuple[str, ...]:
    """Return the programs between the suite and the process `pid`, or nothing if it is not a descendant."""
    programs: list[str] = []
    with contextlib.suppress(OSError):  # The walk ends at process 0, which has no entry.
        while (pid := _parent_of(pid)) != os.getpid():
            programs.append(_command_line(pid).partition(" ")[0])
        return tuple(reversed(programs))
    return ()


def _parent_of(pid: int) -> int:
    after_name = (_PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2]
    _, parent, *_ = after_name.split()
    return int(parent)

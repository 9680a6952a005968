"""Checks for the programs and permissions that cases need. A case is INCOMPLETE if one is missing."""

import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

from conformance.harness.node.ptrace import allow_tracing_hook

_ALLOW_USER_NAMESPACES: Final = (
    "allow user namespaces with `sysctl kernel.apparmor_restrict_unprivileged_userns=0` on Ubuntu, with "
    "`sysctl user.max_user_namespaces=1000` elsewhere, or with `--privileged` for a container"
)


def missing(tools: frozenset[str]) -> str:
    """Return why a case that needs `tools` cannot run on this machine, or "" if it can."""
    return "; ".join(reason for tool in sorted(tools) if (reason := _why_missing(tool)))


def _why_missing(tool: str) -> str | None:
    if tool in _LINUX_ONLY and sys.platform != "linux":
        return f"{_LINUX_ONLY[tool]} requires Linux; run the suite in a Linux virtual machine"
    return _CHECKS[tool]()


@cache
def _strace() -> str | None:
    """Return why strace cannot inject disk faults on this machine, or None if it can."""
    if shutil.which("strace") is None:
        return _not_installed("strace", package="strace")
    # Tracing a child proves too little: cases attach to a running node, which the kernel may forbid.
    program = [sys.executable, "-IS", "-c", "import os; os.read(0, 1)"]
    with subprocess.Popen(
        program, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, preexec_fn=allow_tracing_hook()
    ) as tracee:
        # The injected error makes the tracee exit, and strace with it.
        options = ["-f", "-qq", "-o", "/dev/null", "-e", "trace=read", "-e", "inject=read:error=EIO"]
        why = _failure_of(["strace", *options, "-p", str(tracee.pid)], "strace cannot attach to a process")
        tracee.kill()
    allow = "allow it with `sysctl kernel.yama.ptrace_scope=0`, or with `--cap-add SYS_PTRACE` for a container"
    return why and f"{why}; {allow}"


@cache
def _tmpfs() -> str | None:
    """Return why a tmpfs cannot be mounted in a user namespace, or None if it can."""
    for program, package in (("unshare", "util-linux"), ("nsenter", "util-linux"), ("mount", "mount")):
        if shutil.which(program) is None:
            return _not_installed(program, package=package)
    why = _failure_of(
        ["unshare", "-rm", "mount", "-n", "-t", "tmpfs", "-o", "size=1m", "none", tempfile.gettempdir()],
        "cannot mount a file system in a user namespace",
    )
    return why and f"{why}; {_ALLOW_USER_NAMESPACES}"


def _part_of_linux() -> None:
    """Accept a feature that every Linux system has."""


@cache
def _prlimit() -> str | None:
    """Return why a process's resource limits cannot be set, or None if they can."""
    return None if shutil.which("prlimit") is not None else _not_installed("prlimit", package="util-linux")


@cache
def faketime() -> str:
    """Return the path of libfaketime, which shifts a process's clock, or "" if it is not installed."""
    places = ("lib/*/faketime", "lib*/faketime", "local/lib/faketime")  # Debian, other systems, its Makefile
    found = sorted(path for place in places for path in Path("/usr").glob(f"{place}/libfaketime.so.1"))
    return str(found[0]) if found else ""


def _faketime() -> str | None:
    if faketime():
        return None
    advice = _not_installed("libfaketime", package="libfaketime")
    return f"{advice}, unless the node is static or written in Go"


def own_address() -> str:
    """Return a non-loopback IP address of this machine, or "" if it has none. No packet is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect(("192.0.2.1", 9))
        except OSError:
            return ""
        host: str = sock.getsockname()[0]
    return "" if host.startswith("127.") else host


def _network() -> str | None:
    """Return why a node cannot be dialed at an address other than loopback, or None if it can."""
    return None if own_address() else "this machine has only loopback addresses; connect it to an IPv4 network"


UNSHARE: Final = ("unshare", "-Urnmpf", "--mount-proc", "--kill-child")
"""A command prefix that runs a program as process 1 of new user, network, mount and PID namespaces."""


@cache
def ip_program() -> str:
    """Return the path of the `ip` program, also searching sbin, or "" if it is not installed."""
    return shutil.which("ip") or shutil.which("ip", path="/usr/sbin:/sbin") or ""


@cache
def _namespaces() -> str | None:
    """Return why the network sandbox of the `store` profile cannot be created, or None if it can."""
    if shutil.which("unshare") is None or not ip_program():
        return "unshare or ip is not installed: install the packages util-linux and iproute2"
    if why := _failure_of([*UNSHARE, "true"], "cannot create user namespaces"):
        return f"{why}; {_ALLOW_USER_NAMESPACES}"
    steps = '"$0" link add one type veth peer name two && "$0" rule add to 10.77.0.1 blackhole'
    steps += " && echo 1 > /proc/sys/net/ipv4/ip_forward"
    why = _failure_of([*UNSHARE, "sh", "-c", steps, ip_program()], "a network namespace cannot be set up here")
    return why and f"{why}; load the kernel module with `modprobe veth`"


@cache
def _seccomp() -> str | None:
    """Return why seccomp notifications cannot be used to simulate power cuts, or None if they can."""
    program = Path(__file__).parents[2] / "store" / "seccomp.py"
    return _failure_of(
        [sys.executable, "-IS", "-c", _INSTALL_FILTER, str(program)],
        "a power cut needs Linux 5.19 on x86-64 or aarch64, outside of other seccomp listeners",
    )


_INSTALL_FILTER: Final = "import runpy, sys; sys.tracebacklimit = 0; runpy.run_path(sys.argv[1])['install']()"

_CHECKS: Final[dict[str, Callable[[], str | None]]] = {
    "namespaces": _namespaces,
    "seccomp": _seccomp,
    "faketime": _faketime,
    "strace": _strace,
    "tmpfs": _tmpfs,
    "network": _network,
    "second address": _network,
    "proc": _part_of_linux,
    "prlimit": _prlimit,
    "quickack": _part_of_linux,
    "refusing port": _part_of_linux,
}

_LINUX_ONLY: Final = {
    "namespaces": "isolating servers in namespaces",
    "seccomp": "cutting the power with seccomp",
    "faketime": "shifting a node's clock with libfaketime",
    "strace": "injecting disk faults with strace",
    "tmpfs": "mounting a small disk",
    "proc": "measuring a node through /proc",
    "prlimit": "limiting a node with prlimit",
    "quickack": "delaying TCP acknowledgments",
    "second address": "dialing loopback from another address of this machine",
    # If a port is bound but not listening, macOS ignores attempts to connect.
    "refusing port": "reserving a port that refuses connections",
}
"""What the suite does with each tool that it can use only on Linux, whatever is installed elsewhere."""


def _not_installed(name: str, *, package: str) -> str:
    return f"{name} is not installed: install the package {package}"


def _failure_of(command: list[str], otherwise: str) -> str | None:
    try:
        done = subprocess.run(command, capture_output=True, timeout=20, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{otherwise}: {error}"
    if done.returncode == 0:
        return None
    last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return f"{otherwise}: {last_line[:120]}"

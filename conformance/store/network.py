"""`Network`: a network namespace for each node, routed through that of the case. Clients run in the latter.

A partition is a routing rule that drops the packets of one direction of one pair. It needs no proxy, so each
node has one address for all others.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Final

from conformance.harness.node.prerequisites import ip_program
from conformance.outcome import HarnessError

NUMBERS: Final = (1, 2, 3)
_OWN: Final = "/proc/thread-self/ns/net"
_NEW_NETWORK: Final = 0x40000000
"""CLONE_NEWNET, which `os` has only on Linux."""


def address_of(number: int) -> str:
    """The address of a node. It exists only in the sandbox."""
    return f"10.77.{number}.2"


class Network:
    """Three namespaces and their routes. They end with this process."""

    def __init__(self) -> None:
        self._home = os.open(_OWN, os.O_RDONLY)
        self._namespaces: dict[int, int] = {}
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="ascii")
        _ip(["link set lo up"])
        for number in NUMBERS:
            os.unshare(_NEW_NETWORK)
            self._namespaces[number] = own = os.open(_OWN, os.O_RDONLY)
            os.setns(self._home)
            router, link = f"10.77.{number}.1", f"to-n{number}"
            pair = f"link add {link} type veth peer name eth0 netns /proc/{os.getpid()}/fd/{own}"
            _ip([pair, f"address add {router}/24 dev {link}", f"link set {link} up"])
            with self.inside(number):
                address = f"address add {address_of(number)}/24 dev eth0"
                _ip(["link set lo up", address, "link set eth0 up", f"route add default via {router}"])

    @contextlib.contextmanager
    def inside(self, number: int) -> Generator[None]:
        """Processes that start in this block have the network of that node. Do not await in it."""
        os.setns(self._namespaces[number])
        try:
            yield
        finally:
            os.setns(self._home)

    def processes_of(self, number: int) -> set[int]:
        """All processes with a living thread in that node's network, also those that have left their group."""
        wanted, found = os.fstat(self._namespaces[number]).st_ino, set[int]()
        for process in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                for thread in os.listdir(f"/proc/{process}/task"):
                    with contextlib.suppress(OSError):
                        if os.stat(f"/proc/{process}/task/{thread}/ns/net").st_ino == wanted:
                            found.add(int(process))
                        break  # the threads of a process have one network
        return found

    @contextlib.contextmanager
    def dropping(self, pairs: Iterable[tuple[int, int]]) -> Generator[None]:
        """Drops all packets from the first to the second node of each pair, during the block."""
        rules = [f"from {address_of(source)} to {address_of(target)} blackhole" for source, target in pairs]
        _ip(f"rule add {rule}" for rule in rules)
        try:
            yield
        finally:
            _ip(f"rule del {rule}" for rule in rules)


def _ip(commands: Iterable[str]) -> None:
    text = "".join(f"{command}\n" for command in commands)
    done = subprocess.run([ip_program(), "-batch", "-"], input=text, capture_output=True, encoding="utf-8")
    if done.returncode:
        raise HarnessError(f"ip has failed: {done.stderr.strip()}; its commands were {text!r}")

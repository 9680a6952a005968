"""Gives each node a network namespace, routed through the case's namespace, where clients run.

A partition is a routing rule that drops packets in one direction between two nodes. No proxy is involved,
so all peers reach a node at the same address.
"""

import contextlib
import os
import subprocess
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Final

from conformance.harness.node.prerequisites import ip_program
from conformance.outcome import HarnessError

_OWN: Final = "/proc/thread-self/ns/net"
_NEW_NETWORK: Final = 0x40000000
"""The value of CLONE_NEWNET, which `os` defines only on Linux."""


def address_of(number: int) -> str:
    """Return the IPv4 address of node `number`, which is reachable only inside the sandbox."""
    return f"10.77.{number}.2"


class Network:
    """The network of a cluster of `size` nodes: one namespace per node, joined by a routing namespace.

    Creating it moves the calling thread into the routing namespace. All namespaces disappear with this process.
    """

    def __init__(self, size: int) -> None:
        os.unshare(_NEW_NETWORK)  # an earlier cluster of this case has the same addresses
        self.size = size
        self._dropped: set[tuple[int, int]] = set()
        self._home = os.open(_OWN, os.O_RDONLY)
        self._namespaces: dict[int, int] = {}
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="ascii")
        _ip(["link set lo up"])
        _refuse_outside_traffic()
        for number in range(1, size + 1):
            os.unshare(_NEW_NETWORK)
            self._namespaces[number] = own = os.open(_OWN, os.O_RDONLY)
            os.setns(self._home)
            router = f"10.77.{number}.1"
            link = f"to-n{number}"
            pair = f"link add {link} type veth peer name eth0 netns /proc/{os.getpid()}/fd/{own}"
            _ip([pair, f"address add {router}/24 dev {link}", f"link set {link} up"])
            with self.inside(number):
                address = f"address add {address_of(number)}/24 dev eth0"
                _ip(["link set lo up", address, "link set eth0 up", f"route add default via {router}"])

    @contextlib.contextmanager
    def inside(self, number: int) -> Generator[None]:
        """Enter the network namespace of node `number`, so that processes started in the block inherit it.

        Do not await inside the block, because other tasks would run in that namespace too.
        """
        os.setns(self._namespaces[number])
        try:
            yield
        finally:
            os.setns(self._home)

    def processes_of(self, number: int) -> set[int]:
        """Return the ids of all live processes in the namespace of node `number`, including daemonized ones."""
        wanted = os.fstat(self._namespaces[number]).st_ino
        found = set[int]()
        # psutil knows nothing of namespaces.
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
        """Drop all packets between each (source, destination) pair of node numbers during the block."""
        before = self._dropped
        self.drop_only(before.union(pairs))
        try:
            yield
        finally:
            self.drop_only(before)

    def drop_only(self, pairs: set[tuple[int, int]]) -> None:
        """Drop packets between exactly these (source, destination) pairs of node numbers from now on."""
        changes = [("add", pair) for pair in pairs - self._dropped]
        changes += [("del", pair) for pair in self._dropped - pairs]
        _ip(
            f"rule {verb} from {address_of(one)} to {address_of(other)} blackhole"
            for verb, (one, other) in changes
        )
        self._dropped = set(pairs)


def _refuse_outside_traffic() -> None:
    """Make the routing namespace refuse packets for outside addresses, so that DNS lookups fail at once.

    Without a route, the kernel reports "network unreachable" only about once a second, and a namespace cannot
    lift that limit. A local route yields "port unreachable" instead, whose limit it can lift.
    """
    # No verdict relies on this, so a kernel that refuses either step only makes lookups slow.
    with contextlib.suppress(HarnessError, OSError):
        _ip(["route add local default dev lo table main"])
        Path("/proc/sys/net/ipv4/icmp_ratemask").write_text("0", encoding="ascii")


def _ip(commands: Iterable[str]) -> None:
    text = "".join(f"{command}\n" for command in commands)
    done = subprocess.run([ip_program(), "-batch", "-"], input=text, capture_output=True, encoding="utf-8")
    if done.returncode:
        raise HarnessError(f"ip failed: {done.stderr.strip()}; the commands were {text!r}")

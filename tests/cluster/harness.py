"""Starts clusters whose nodes share the test's event loop, with ephemeral ports and short timeouts.

The helpers work both in virtual time and with real sockets. To kill or partition nodes, use
`casty.testing.Cluster` instead.
"""

import asyncio
import contextlib
import json
import os
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from casty import DistributedActorSystem
from casty.base import platform
from casty.cluster.mixins import LogReplicationMixin
from casty.network.connection import Connection
from casty.raft.types import NodeId
from casty.testing.sim.process import Process
from tests import support
from tests.network.inside import identity_of, node_of, routes_of

CLUSTER = f"test {os.getpid()}"
"""The cluster name. It differs between test processes, because a node may dial a port that another reused."""

BOUND = 20.0
"""Seconds after which a test stops waiting and fails. It is long enough for a `real_time` test under load."""

REAL_ELECTION_SECONDS = 2.0
"""The election timeout on loops that use the real clock. A busy machine delays no response this long."""


def node(*seeds: object, size: int = 3, host: str = "127.0.0.1", **options: Any) -> DistributedActorSystem:
    """Create a node without starting it. Each seed is an address or another node.

    The node keeps no log entries behind a snapshot, so that even the short logs of tests are compacted.
    """
    addresses = [str(seed.listen if isinstance(seed, DistributedActorSystem) else seed) for seed in seeds]
    heartbeat, election = (0.01, 0.02) if size == 1 else (0.05, 0.5)  # a single node needs no answers
    if size > 1 and support.event_loop in ("uvloop", "proactor"):
        election = REAL_ELECTION_SECONDS
    options.setdefault("cluster", CLUSTER)
    options.setdefault("kept_entries", 0)
    options.setdefault("heartbeat_interval", heartbeat)
    options.setdefault("election_timeout", election)
    return DistributedActorSystem(host, options.pop("port", 0), addresses, size, **options)


def set_core_options(system: DistributedActorSystem, **changes: Any) -> None:
    """Override options of the Raft core that the public API does not expose. Call this before the
    node starts.
    """
    options = node_of(system).options
    vars(options)["raft"] = replace(options.raft, **changes)


def free_port() -> int:
    """Reserve a port on every IPv4 address. It refuses connections until a server listens on it.

    On Linux, the port stays bound until this process exits, so the kernel assigns it to no other socket,
    even while a node restarts. A server can still bind it explicitly with SO_REUSEADDR. Other systems
    refuse that second bind, so there the port is released immediately. A simulated host never reuses a port.
    """
    host = platform.current()
    if isinstance(host, Process):
        return host.host.interface.new_port()
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("0.0.0.0", 0))  # Some tests use one port on both 127.0.0.1 and 127.0.0.2.
    port: int = reservation.getsockname()[1]
    if sys.platform == "linux":
        reservation.detach()  # The descriptor stays open, but leak checks do not mistake it for a node's.
    else:
        reservation.close()
    return port


def client(*seeds: object, **options: Any) -> DistributedActorSystem:
    """Create a non-member node, which takes no part in Raft, without starting it."""
    return node(*seeds, member=False, **options)


@contextlib.asynccontextmanager
async def cluster(
    count: int = 3, *, each: Callable[[int], dict[str, Any]] | None = None, **options: Any
) -> AsyncIterator[list[DistributedActorSystem]]:
    """Start the members n1, n2 and so on, and yield them once they are ready and connected to each other.

    Args:
        count: The number of members. The first one is the seed of all others.
        each: Called with a member's zero-based index. Returns additional options for that member.
        **options: Options for all members.
    """
    async with contextlib.AsyncExitStack() as stack:
        nodes: list[DistributedActorSystem] = []
        for number in range(count):
            more = each(number) if each is not None else {}
            usual = {"node_id": f"n{number + 1}", "size": count}
            started = node(*nodes[:1], **{**usual, **options, **more})
            nodes.append(await stack.enter_async_context(started))
        for each_node in nodes:
            await each_node.wait_ready(BOUND)
        await meshed(*nodes)
        yield nodes


@contextlib.asynccontextmanager
async def pair(**options: Any) -> AsyncIterator[tuple[DistributedActorSystem, DistributedActorSystem]]:
    """Start two non-member nodes, "a" and "b", and yield them once they are connected to each other."""
    async with (
        client(node_id="a", **options) as a,
        client(a, node_id="b", **options) as b,
    ):
        await meshed(a, b)
        yield a, b


def dialled(here: DistributedActorSystem, there: str, lane: str = "actor") -> Connection:
    """Return the connection that the node `here` opened to the node named `there`."""
    return routes_of(here).dialed[NodeId(there), lane]


def accepted(here: DistributedActorSystem, there: str, lane: str = "actor") -> Connection:
    """Return the connection that the node `here` accepted from the node named `there`."""
    return routes_of(here).accepted[NodeId(there), lane]


async def until(condition: Callable[[], object], what: str = "") -> None:
    """Poll `condition` until it is true. After `BOUND` seconds, fail with `what` as the description."""
    try:
        async with asyncio.timeout(BOUND):
            while not condition():
                await asyncio.sleep(0.002)
    except TimeoutError:
        raise AssertionError(f"not within {BOUND} s: {what or condition}") from None


async def within[T](awaitable: Awaitable[T], seconds: float = BOUND) -> T:
    """Await `awaitable` and return its result. Raise TimeoutError if that takes longer than `seconds`."""
    async with asyncio.timeout(seconds):
        return await awaitable


async def meshed(*nodes: DistributedActorSystem) -> None:
    """Wait until each node has an open connection to every other node."""

    def reached(here: DistributedActorSystem) -> set[str]:
        return {
            who
            for (who, lane), connection in routes_of(here).dialed.items()
            if lane == "actor" and connection.is_open
        }

    names = {identity_of(each).node_id for each in nodes}
    await until(
        lambda: all(names <= reached(each) | {identity_of(each).node_id} for each in nodes),
        f"all of {sorted(names)} connected",
    )


async def leader_of(nodes: Iterable[DistributedActorSystem]) -> DistributedActorSystem:
    """Wait until all the nodes agree on a leader among them, and return it."""
    nodes = list(nodes)

    def agreed() -> list[DistributedActorSystem]:
        leaders = [each for each in nodes if each.is_leader]
        return leaders if {each.leader_id for each in nodes} == {x.node_id for x in leaders} else []

    await until(lambda: len(agreed()) == 1, "one leader")
    return agreed()[0]


def others(
    nodes: Iterable[DistributedActorSystem], leader: DistributedActorSystem
) -> list[DistributedActorSystem]:
    """Return all the nodes except `leader`."""
    return [each for each in nodes if each is not leader]


def durable(directory: Path) -> Callable[[int], dict[str, Any]]:
    """Return an `each` argument for `cluster` that gives every member its own subdirectory of `directory`."""
    return lambda number: {"persistence_dir": directory / f"n{number + 1}"}


async def append(nodes: Iterable[DistributedActorSystem], command: object) -> DistributedActorSystem:
    """Commit a command on the current leader, retrying if leadership changes, and return that leader."""
    while True:
        leader = await leader_of(nodes)
        if await leader.append_command(command, timeout=BOUND):
            return leader


class Recorder:
    """A state machine that appends each command applied on the given nodes to `commands`."""

    def __init__(self, *nodes: LogReplicationMixin) -> None:
        self.commands: list[Any] = []
        for each in nodes:
            each.set_apply_callback(self.apply)

    def apply(self, command: Any) -> None:
        self.commands.append(command)


class Cart:
    """A key-value state machine with snapshot callbacks. `restored` counts the snapshots that it has loaded."""

    def __init__(self, system: DistributedActorSystem) -> None:
        self.state: dict[str, Any] = {}
        self.restored = 0
        system.set_apply_callback(self.apply)
        system.set_snapshot_callbacks(self.create, self.restore)

    async def apply(self, command: dict[str, Any]) -> None:
        self.state[command["key"]] = command["value"]

    async def create(self) -> bytes:
        return json.dumps(self.state).encode()

    async def restore(self, data: bytes) -> None:
        self.restored += 1
        self.state = json.loads(data)

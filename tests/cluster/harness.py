"""Starts clusters in one process, with ephemeral ports and short timeouts."""

from __future__ import annotations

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
"""Another one for each process, because a node may dial a port that a node of another test has by now."""

BOUND = 20.0
"""Seconds within which whatever is waited for has happened, even on a machine with much else to do."""

REAL_ELECTION_SECONDS = 2.0
"""The election timeout of nodes that do not run on `SteadyLoop`. A busy machine delays no answer so long."""


def node(*seeds: object, size: int = 3, host: str = "127.0.0.1", **options: Any) -> DistributedActorSystem:
    """A node that has not been started, with seeds given as addresses or as nodes.

    It keeps nothing behind a snapshot: logs are short here.
    """
    addresses = [str(seed.listen if isinstance(seed, DistributedActorSystem) else seed) for seed in seeds]
    heartbeat, election = (0.01, 0.02) if size == 1 else (0.05, 0.5)  # a single node needs no answers
    if size > 1 and support.event_loop == "uvloop":
        election = REAL_ELECTION_SECONDS
    options.setdefault("cluster", CLUSTER)
    options.setdefault("kept_entries", 0)
    options.setdefault("heartbeat_interval", heartbeat)
    options.setdefault("election_timeout", election)
    return DistributedActorSystem(host, options.pop("port", 0), addresses, size, **options)


def set_core_options(system: DistributedActorSystem, **changes: Any) -> None:
    """Changes options of the core that users cannot set. Call it before the start."""
    options = node_of(system).options
    vars(options)["raft"] = replace(options.raft, **changes)


def free_port() -> int:
    """Reserve a loopback port, which refuses connections until a server listens on it.

    On Linux, the port stays bound until this process exits, so the kernel assigns it to no other socket,
    even while a node restarts. A server can still bind it explicitly with SO_REUSEADDR. Other systems
    refuse that second bind, so there the port is released immediately. A simulated host never reuses a port.
    """
    host = platform.current()
    if isinstance(host, Process):
        return host.host.interface.new_port()
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    port: int = reservation.getsockname()[1]
    if sys.platform == "linux":
        reservation.detach()  # The descriptor stays open, but leak checks do not mistake it for a node's.
    else:
        reservation.close()
    return port


def client(*seeds: object, **options: Any) -> DistributedActorSystem:
    """A node that has no part in Raft."""
    return node(*seeds, member=False, **options)


@contextlib.asynccontextmanager
async def cluster(
    count: int = 3, *, each: Callable[[int], dict[str, Any]] | None = None, **options: Any
) -> AsyncIterator[list[DistributedActorSystem]]:
    """A cluster that has formed; all nodes have the first for a seed. `each` gives more options."""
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
    """Two nodes without Raft that have reached each other."""
    async with (
        client(node_id="a", **options) as a,
        client(a, node_id="b", **options) as b,
    ):
        await meshed(a, b)
        yield a, b


def dialled(here: DistributedActorSystem, there: str, lane: str = "actor") -> Connection:
    """The connection that one node dialled to the other."""
    return routes_of(here).dialed[NodeId(there), lane]


def accepted(here: DistributedActorSystem, there: str, lane: str = "actor") -> Connection:
    """The connection that one node accepted of the other."""
    return routes_of(here).accepted[NodeId(there), lane]


async def until(condition: Callable[[], object], what: str = "") -> None:
    """Runs the loop until the condition holds."""
    try:
        async with asyncio.timeout(BOUND):
            while not condition():
                await asyncio.sleep(0.002)
    except TimeoutError:
        raise AssertionError(f"not within {BOUND} s: {what or condition}") from None


async def within[T](awaitable: Awaitable[T], seconds: float = BOUND) -> T:
    """The result, within a bound that nothing healthy comes near."""
    async with asyncio.timeout(seconds):
        return await awaitable


async def meshed(*nodes: DistributedActorSystem) -> None:
    """Waits until each node has dialled all others."""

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
    """The node that leads, once all of them agree on it."""
    nodes = list(nodes)

    def agreed() -> list[DistributedActorSystem]:
        leaders = [each for each in nodes if each.is_leader]
        return leaders if {each.leader_id for each in nodes} == {x.node_id for x in leaders} else []

    await until(lambda: len(agreed()) == 1, "one leader")
    return agreed()[0]


def others(
    nodes: Iterable[DistributedActorSystem], leader: DistributedActorSystem
) -> list[DistributedActorSystem]:
    """All nodes but this one."""
    return [each for each in nodes if each is not leader]


def durable(directory: Path) -> Callable[[int], dict[str, Any]]:
    """For `cluster(each=...)`: each node has its disk there, the same one whenever it comes back."""
    return lambda number: {"persistence_dir": directory / f"n{number + 1}"}


async def append(nodes: Iterable[DistributedActorSystem], command: object) -> DistributedActorSystem:
    """Commits the command on the current leader, and returns that node."""
    while True:
        leader = await leader_of(nodes)
        if await leader.append_command(command, timeout=BOUND):
            return leader


class Recorder:
    """A state machine that is the list of its commands."""

    def __init__(self, *nodes: LogReplicationMixin) -> None:
        self.commands: list[Any] = []
        for each in nodes:
            each.set_apply_callback(self.apply)

    def apply(self, command: Any) -> None:
        self.commands.append(command)


class Cart:
    """A state machine with snapshots, as the seed describes them."""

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

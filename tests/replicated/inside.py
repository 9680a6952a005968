"""Access to internals for tests: sending raw requests, reading the store and one-way partitions."""

import asyncio
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import pytest

from casty import Client, DistributedActorSystem
from casty.client.client import parts_of as parts_of_client
from casty.cluster.system import parts_of
from casty.replicated.client.transport import OutgoingRequest
from casty.replicated.leader.timers import Timers
from casty.replicated.leases.client import LeaseClient
from casty.replicated.protocol.lease_messages import PREFIX
from casty.replicated.protocol.requests import FAILED, MESSAGE, OPEN, Response
from casty.replicated.server.engine import Engine
from casty.replicated.store.state_machine import Store
from casty.serialization.packing import pack, unpack
from casty.testing import Cluster
from casty.testing.sim.process import Host
from casty.testing.virtual_time import ADDRESS


def now() -> float:
    return asyncio.get_running_loop().time()


async def until(condition: Callable[[], object], seconds: float = 60) -> None:
    """Wait for `condition`, polling so often that the test resumes before the next frame arrives."""
    async with asyncio.timeout(seconds):
        while not condition():
            await asyncio.sleep(0.0001)


def stored(member: DistributedActorSystem, prefix: bytes) -> dict[bytes, bytes]:
    """Return the keys and values with this prefix in a member's store."""
    return dict(parts_of(member).engine.store.data.with_prefix(prefix))


def host_of(cluster: Cluster, node: str) -> Host:
    return cluster.computers.hosts[cluster.computers.names.index(node)]


def pause(cluster: Cluster, node: str, seconds: float) -> None:
    """Freeze a member's process for `seconds`, as SIGSTOP does."""
    cluster.computers.programs[host_of(cluster, node)].process.pause(seconds)


def cut(cluster: Cluster, sender: str, receiver: str) -> None:
    """Block traffic in one direction until `Cluster.heal`. The test's own machine is named "test"."""
    addresses = [ADDRESS if name == "test" else host_of(cluster, name).address for name in (sender, receiver)]
    cluster.computers.network.cut(*addresses)


async def followers(cluster: Cluster) -> list[str]:
    leader = await cluster.leader()
    return [name for name in cluster.systems if name != leader]


async def hold_commits(cluster: Cluster) -> str:
    """Keep the leader from committing until `Cluster.heal`, and return its name.

    The leader steps down after one election timeout.
    """
    leader = await cluster.leader()
    for follower in await followers(cluster):
        cut(cluster, follower, leader)
    return leader


def calls_of(monkeypatch: pytest.MonkeyPatch, cls: type, name: str) -> list[tuple[Any, ...]]:
    """Patch a method, and return a list that collects the positional arguments of each later call."""
    calls: list[tuple[Any, ...]] = []
    method = getattr(cls, name)

    def record(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        return method(*arguments, **options)

    monkeypatch.setattr(cls, name, record)
    return calls


class RawClient:
    """A wrapper that sends arbitrary requests over a client's connection, as another implementation could."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._parts = parts_of_client(client)

    async def request(self, kind: str, *fields: object, session: bytes = b"", first_open: int = 0) -> Response:
        """Send a request once, without retries, and return the response. Raise if it is refused."""
        await self._client.wait_ready(30)
        return await self._parts.actor_client.route.attempt(
            OutgoingRequest(kind, fields, 0, session, first_open)
        )

    async def open(self) -> bytes:
        return (await self.request(OPEN)).data

    async def message(
        self, session: bytes, serial: int, address: str, value: object, after: int = 0, first_open: int = 0
    ) -> Response:
        fields = serial, after, address, self._parts.wire.values.encode(value), None, None
        return await self.request(MESSAGE, *fields, session=session, first_open=first_open)

    async def lease(self, name: str, *message: object) -> Any:
        """Send a message to a lease's actor, and return the reply or the text of the failure."""
        await self._client.wait_ready(30)
        status, data = await self._parts.actor_client.session.call(PREFIX + name, pack(message), None, 30)
        return data.decode() if status == FAILED else unpack(data)

    async def take(self, name: str, millis: int, seen: int = 0, store: bytes = b"s", boot: bytes = b"b") -> Any:
        """Acquire a lease on behalf of the fictitious node n9, which never renews it."""
        return await self.lease(name, "take", seen, "n9", 16 * store, 16 * boot, millis)


def store_of(system: DistributedActorSystem) -> Store:
    return parts_of(system).engine.store


def engine_of(system: DistributedActorSystem) -> Engine:
    return parts_of(system).engine


def lease_client_of(system: DistributedActorSystem) -> LeaseClient:
    return parts_of(system).leases


def delay_timers(monkeypatch: pytest.MonkeyPatch, draw_seconds: Callable[[], float]) -> None:
    """Make every leader late for its due timers, as under load. In virtual time, it is otherwise never late."""
    wake: Callable[[Timers], None] = vars(Timers)["_wake"]
    sleeping: WeakSet[Timers] = WeakSet()

    def wake_now(timers: Timers) -> None:
        sleeping.discard(timers)
        wake(timers)

    def wake_later(timers: Timers) -> None:
        if timers not in sleeping:
            sleeping.add(timers)
            asyncio.get_running_loop().call_later(draw_seconds(), wake_now, timers)

    monkeypatch.setattr(Timers, "_wake", wake_later)

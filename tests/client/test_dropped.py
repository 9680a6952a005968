"""An asyncio client closes itself once nothing uses it."""

import asyncio
import gc
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from typing import Any

import pytest

import casty
from casty import Client, DistributedActorSystem
from casty.testing import Cluster
from tests.client.actors import Add, Counter, Get, Read, request_id, seeds_of
from tests.client.inside import client_parts

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("system")]


def connect(cluster: Cluster, **options: Any) -> Client:
    return casty.connect(seeds_of(cluster).values(), name="web", **options)


def warns_unclosed() -> pytest.WarningsRecorder:
    return pytest.warns(ResourceWarning, match="the client 'web' was not closed")


async def collect() -> None:
    """Give a dropped client enough virtual time to close."""
    gc.collect()
    await asyncio.sleep(3)


async def test_a_dropped_client_delivers_its_sends_and_closes(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """[ACTOR-67]"""
    tasks = asyncio.all_tasks()
    client = connect(cluster)
    parts = client_parts(client)
    for name in seeds_of(cluster):
        await cluster.kill(name)
    await client.ref("counter/a", Counter).send(Add())
    with warns_unclosed():
        del client
    await asyncio.sleep(3)
    await asyncio.gather(*map(cluster.restart, seeds_of(cluster)))
    await asyncio.sleep(10)
    assert await system.ref("counter/a", Counter).ask(Get()) == 1
    assert parts.actor_client.session.ended is not None
    assert parts.leader.connections.leader is None
    assert asyncio.all_tasks() <= tasks


@pytest.mark.parametrize("options", [{}, {"context": [request_id]}], ids=["plain", "traced"])
async def test_refs_and_calls_keep_the_client_open(cluster: Cluster, options: dict[str, Any]) -> None:
    """[ACTOR-67] This includes a ref from a reply, and a call that has not been awaited yet."""
    ref = await connect(cluster, **options).ref("counter/a", Counter).ask(Read("ref"))
    await collect()
    call = ref.ask(Add())
    del ref
    await collect()
    with warns_unclosed():
        assert await call == 1
    await collect()


@pytest.mark.parametrize(
    "iterate",
    [
        lambda client: client.ref("counter/a", Counter).observe(Get()),
        lambda client: client.changes("counter", Get()),
        lambda client: client.keys("counter"),
    ],
    ids=["observe", "changes", "keys"],
)
async def test_an_iterator_keeps_the_client_open(
    cluster: Cluster, iterate: Callable[[Client], AsyncGenerator[object]]
) -> None:
    """[ACTOR-67]"""
    client = connect(cluster)
    await client.ref("counter/a", Counter).ask(Add())
    items = iterate(client)
    del client
    await collect()
    assert await anext(items)
    with warns_unclosed():
        await items.aclose()
    await collect()


async def test_a_lease_keeps_the_client_open(cluster: Cluster, system: DistributedActorSystem) -> None:
    """[ACTOR-67]"""
    with warns_unclosed():
        async with connect(cluster).lease("job") as lease:
            await collect()
            assert lease.is_held
    async with system.lease("job", timeout=1):
        await collect()


@dataclass(frozen=True)
class Mail(casty.Job[None]):
    pass


async def test_a_worker_keeps_the_client_open(cluster: Cluster) -> None:
    """[ACTOR-67]"""
    client = connect(cluster)
    parts = client_parts(client)
    client.worker(Mail, lambda job, ctx: None)
    del client
    await collect()
    assert parts.leader.connections.leader is not None
    await parts.close()


async def test_unused_and_closed_clients_do_not_warn(
    cluster: Cluster, recwarn: pytest.WarningsRecorder
) -> None:
    connect(cluster).ref("counter/a")
    async with connect(cluster):
        pass
    await collect()
    assert not recwarn.list

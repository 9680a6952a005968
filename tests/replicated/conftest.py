"""Fixtures: a three-member cluster hosting the actor type `it` in virtual time, and its clients."""

from collections.abc import AsyncIterator, Iterator

import pytest

from casty import Client, DistributedActorSystem
from casty.testing import Cluster
from tests.replicated.inside import RawClient
from tests.replicated.scripts import World, registered, setup


@pytest.fixture(autouse=True)
def release_scripts() -> Iterator[None]:
    """Drop the functions that the test gave the `Scripted` actor, or they would keep its cluster in memory."""
    count = len(registered)
    yield
    del registered[count:]


@pytest.fixture
async def system(cluster: Cluster) -> DistributedActorSystem:
    """Start three members, and return the test's own non-member node."""
    return await cluster.start(3, setup)


@pytest.fixture
async def client(cluster: Cluster, system: DistributedActorSystem) -> AsyncIterator[Client]:
    async with cluster.connect() as client:
        await client.wait_ready(5)
        yield client


@pytest.fixture
def raw(client: Client) -> RawClient:
    return RawClient(client)


@pytest.fixture
def world(cluster: Cluster) -> World:
    """Return a `World` that has not been started."""
    return World(cluster)

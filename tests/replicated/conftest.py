"""Fixtures: a three-member cluster hosting the actor type `it` in virtual time, and its clients."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from casty import Client, DistributedActorSystem
from casty.testing import Cluster
from tests.replicated.inside import RawClient
from tests.replicated.scripts import World, setup


@pytest.fixture
async def system(cluster: Cluster) -> DistributedActorSystem:
    """The test's own node. It is not a member."""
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
    """It has not started."""
    return World(cluster)

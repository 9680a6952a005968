"""Fixtures: a cluster in virtual time and a client connected to it."""

from collections.abc import AsyncIterator

import pytest

import casty
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.client.actors import request_id, seeds_of, setup


@pytest.fixture
async def system(cluster: Cluster) -> casty.DistributedActorSystem:
    """Start a three-member cluster, and return the test's own non-member node."""
    return await cluster.start(3, setup, context=[request_id])


@pytest.fixture
def follower(cluster: Cluster, system: casty.DistributedActorSystem) -> str:
    return next(name for name, member in cluster.systems.items() if not member.is_leader)


@pytest.fixture
def letters() -> list[DeadLetter]:
    return []


@pytest.fixture
async def client(cluster: Cluster, follower: str, letters: list[DeadLetter]) -> AsyncIterator[casty.Client]:
    """Connect a client whose only seed is a follower."""
    async with casty.connect(
        [seeds_of(cluster)[follower]], name="web", on_dead_letter=letters.append
    ) as client:
        await client.wait_ready(5)
        yield client

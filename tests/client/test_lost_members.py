"""A light client outlives the members that have its leases and its messages."""

from __future__ import annotations

import asyncio

import pytest

from casty import Client, Lease, LeaseLostError
from casty.testing import Cluster


async def test_a_lease_ends_with_its_cluster(cluster: Cluster) -> None:
    """A cluster without disks uses tokens again. The old holder must not renew or release the new lease."""
    await cluster.start(1, persistence_dir=None)
    leases: list[Lease] = []

    async def hold(client: Client) -> None:
        async with client.lease("job", duration=60) as lease:
            leases.append(lease)
            await asyncio.sleep(200)

    first = asyncio.create_task(hold(cluster.connect()))
    await asyncio.sleep(1)
    await cluster.restart("n1")
    second = asyncio.create_task(hold(cluster.connect()))
    await asyncio.sleep(100)
    assert leases[0].token == leases[1].token
    assert [lease.is_held for lease in leases] == [False, True]
    with pytest.raises(LeaseLostError, match="another cluster"):
        await first
    await second

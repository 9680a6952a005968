"""Members whose store is larger than their memory limit."""

from __future__ import annotations

import asyncio

import pytest

from casty import DistributedActorSystem
from casty.testing import Cluster
from tests.replicated.inside import store_of
from tests.replicated.scripts import Scripted, do, setup

LIMIT = 100_000


@pytest.mark.extended
async def test_store_outgrows_its_limit(cluster: Cluster) -> None:
    system: DistributedActorSystem = await cluster.start(3, setup, max_store_size=LIMIT)
    for key in range(60):
        await system.ref(f"it/{key}", Scripted).ask(do(lambda self, ctx: self.rows.update(data=bytes(5000))))
        await asyncio.sleep(0.1)
    await cluster.restart("n2")
    await asyncio.sleep(2)
    maps = [store_of(cluster.systems[name]).data for name in ("n1", "n2", "n3")]
    assert all(data.is_paged and data.size < LIMIT for data in maps)
    assert len({tuple(data.items(b"", b"\xff")) for data in maps}) == 1

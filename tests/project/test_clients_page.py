"""The code in `casty/docs/guides/clients.md` runs."""

import asyncio

import pytest

import visits
from tests.cluster.harness import cluster
from tests.project.documents import GUIDE, blocks, namespace


@pytest.mark.real_time
async def test_both_clients_count_visits() -> None:
    code = blocks(GUIDE)["connect"][0] + blocks(GUIDE)["blocking_client"][0]
    names = namespace(code)
    async with cluster(1, cluster="casty") as (system,):
        visits.setup(system)
        seeds = [str(system.listen)]
        await asyncio.to_thread(names["visit_alone"], seeds, ["home", "about"])
        assert await names["visit_twice"](seeds) == 3

"""Tests that `Faults` injects each kind of fault, and that each fault heals by itself."""

import asyncio

import pytest

from casty.testing import Cluster
from casty.testing.sim.faults import FAULTS, Faults


@pytest.mark.extended
async def test_a_cluster_survives_each_kind_of_fault(cluster: Cluster) -> None:
    await cluster.start(3)
    for kind in FAULTS:
        faults = Faults(cluster.computers, 1, [kind], every=0.5, length=0.5)
        faults.start()
        while faults.counts[f"fault: {kind}"] < 2:
            await asyncio.sleep(0.5)
        faults.stop()
        await cluster.wait_ready()

"""The files of a paged member: erasure, background scans and full disks."""

import asyncio

import pytest

from casty import DiskFullError, DistributedActorSystem
from casty.monitoring.browse import StoreBrowser
from casty.replicated.store.keys import ACTORS, CHANGES
from casty.testing import Cluster
from tests.cli.events import casty
from tests.raft_host.inside import raft_host_of
from tests.raft_host.members.test_disk_quota import leave_free
from tests.replicated.admin.test_erasure import SECRET, casty_erase, holders, setup
from tests.replicated.inside import engine_of, store_of
from tests.replicated.upgrades.test_compatibility_check import Cart, Deploy, Extended

pytestmark = pytest.mark.extended

ORDERS = 60
PADDING = "x" * 5000


async def start_paged(cluster: Cluster, size: int) -> DistributedActorSystem:
    system = await cluster.start(size, setup, max_store_size=100_000)
    for key in range(ORDERS):
        await system.ref(f"order/{key}").ask(PADDING if key else SECRET)
        await asyncio.sleep(0.05)
    await asyncio.sleep(2)
    assert all(store_of(member).data.is_paged for member in cluster.systems.values())
    return system


async def test_erasure_waits_for_a_removed_file_that_is_open(cluster: Cluster) -> None:
    """[ACTOR-92], STORE-29, REQUEST-9: Until it is closed, a removed file also counts as used space."""
    system = await start_paged(cluster, 1)
    member = cluster.systems["n1"]
    disks = raft_host_of(member).disks
    reader = store_of(member).data.copy()
    await system.ref("order/0").ask("delete")
    status, text = await casty_erase(system, 10)
    assert (status, holders(cluster)) == (75, set())
    assert ".snap (removed, but still open)" in text
    before = disks.status()["space"]
    assert before is not None

    async def release(_: DistributedActorSystem) -> None:
        reader.release()

    await cluster.run_on("n1", release)
    await asyncio.sleep(2)
    after = disks.status()["space"]
    assert after is not None
    assert after["free"] - before["free"] > ORDERS * len(PADDING) / 2
    assert (await casty_erase(system))[0] == 0


async def test_inspection_and_failover_leave_no_file_open(cluster: Cluster) -> None:
    """[ACTOR-92]."""
    system = await start_paged(cluster, 3)
    leader = await cluster.leader()
    await system.ref("$replicas", node=leader).ask({"op": "top"})
    await cluster.run_on(leader, lambda member: StoreBrowser(engine_of(member)).render("view=actors"))
    await system.transfer_leadership(min(cluster.systems.keys() - {leader}))
    await system.ref("order/0").ask("delete")
    assert ((await casty_erase(system))[0], holders(cluster)) == (0, set())


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.slow_except("1")
async def test_deleting_frees_a_disk_that_is_too_full_for_a_snapshot(cluster: Cluster, size: int) -> None:
    """[ACTOR-72], REQUEST-9."""
    system = await start_paged(cluster, size)
    for name in cluster.systems:
        leave_free(cluster, name, ORDERS * len(PADDING) * 2 // 3)
    await asyncio.sleep(3)
    with pytest.raises(DiskFullError):
        await system.ref("order/new").ask(PADDING)
    for key in range(5, ORDERS):
        await system.ref(f"order/{key}").ask("delete")
        await asyncio.sleep(0.05)
    await asyncio.sleep(65)
    assert await system.ref("order/new").ask(PADDING) == PADDING
    assert await system.ref("order/1").ask("count") == 1


async def test_compatibility_check_backfill_and_migration_work_across_snapshots(cluster: Cluster) -> None:
    """[ACTOR-96], [ACTOR-97] All three complete on a paged store, although the migration rewrites more than
    fits
    in memory.
    """
    deploy = await Deploy(cluster, Cart).start(size=1, max_store_size=30_000)
    for key in range(300):
        await deploy.ask(f"cart/{key}")
        await asyncio.sleep(0.01)
    await deploy.roll(lambda system: system.replicate("cart", Extended, changes=True), "n1")
    await casty(deploy.system, "casty actors migrate cart")
    await asyncio.sleep(10)
    data = store_of(cluster.systems["n1"]).data
    assert (data.is_paged, deploy.findings("n1")) == (True, {})
    assert data.count(CHANGES) == sum(b"coupon" in record for _, record in data.with_prefix(ACTORS)) == 300
    assert (await casty_erase(deploy.system))[0] == 0

"""`system.health()`, which reports only on its own node, tested on simulated clusters."""

import asyncio

import pytest

from casty import DistributedActorSystem
from casty.errors import StorageError
from casty.metrics import Collector
from casty.testing import Cluster
from casty.types import LogPosition, NodeHealth
from tests.monitoring.scraping import scrape
from tests.network.inside import node_of
from tests.raft_host.harness import Values, commit
from tests.raft_host.inside import raft_host_of


class Slow(Values):
    """A state machine in which node n3 takes `command` seconds to apply each command."""

    def __init__(self, system: DistributedActorSystem) -> None:
        super().__init__(system)
        self.system = system

    async def apply(self, command: float, at: LogPosition) -> None:
        await super().apply(command, at)
        await asyncio.sleep(command if self.system.node_id == "n3" else 0)


async def start(cluster: Cluster) -> DistributedActorSystem:
    test = await cluster.start(3, Slow)
    await test.transfer_leadership("n1")
    await asyncio.sleep(1)
    assert all(system.health() == NodeHealth(True, True) for system in [test, *cluster.systems.values()])
    return test


@pytest.mark.extended
async def test_member_stays_ready_without_quorum_but_needs_a_leader_after_restart(cluster: Cluster) -> None:
    test = await start(cluster)
    for name in ("n1", "n2"):
        await cluster.kill(name)
        for _ in range(100):
            await asyncio.sleep(0.1)
            assert cluster.systems["n3"].health().is_ready
    restart = asyncio.create_task(cluster.restart("n3"))
    await asyncio.sleep(20)
    reason = "it has not caught up with a leader since it started"
    assert cluster.systems["n3"].health() == NodeHealth(True, False, reason)
    await asyncio.gather(restart, cluster.restart("n2"))
    assert await cluster.run_on("n2", health_of) == NodeHealth(True, True)
    assert test.health().is_ready


async def scrape_here(system: DistributedActorSystem) -> dict[str, float]:
    return scrape(Collector(system))


async def health_of(system: DistributedActorSystem) -> NodeHealth:
    return system.health()


@pytest.mark.extended
async def test_a_member_is_not_ready_while_it_is_behind_or_replays_its_log(cluster: Cluster) -> None:
    await start(cluster)
    await commit(cluster, 10.0)
    await asyncio.sleep(5)
    assert "it is catching up" in cluster.systems["n3"].health().reason
    now = await cluster.run_on("n3", scrape_here)
    assert (now["node_ready"], now["raft_applied_index"] < now["raft_commit_index"]) == (0, True)
    await asyncio.sleep(6)
    assert cluster.systems["n3"].health().is_ready
    await cluster.kill("n3")
    restart = asyncio.create_task(cluster.restart("n3"))
    for _ in range(90):
        await asyncio.sleep(0.1)
        assert "n3" not in cluster.systems or not (await cluster.run_on("n3", health_of)).is_ready
    await restart
    assert cluster.systems["n3"].health().is_ready


@pytest.mark.extended
async def test_member_is_not_ready_after_cluster_restart_until_the_first_commit(cluster: Cluster) -> None:
    """A new leader does not know which entries are committed until it commits one of its own."""

    async def applied_when_ready(system: DistributedActorSystem) -> float:
        while not system.health().is_ready:
            await asyncio.sleep(0.0005)
        return (await scrape_here(system))["raft_applied_index"]

    await start(cluster)
    await commit(cluster, 2.0)
    committed = (await cluster.run_on("n1", scrape_here))["raft_commit_index"]
    for name in ("n1", "n2", "n3"):
        await cluster.kill(name)
    restarts = asyncio.gather(*map(cluster.restart, ("n1", "n2", "n3")))
    await asyncio.sleep(0.5)
    assert await cluster.run_on("n3", applied_when_ready) >= committed
    await restarts


async def test_member_that_cannot_apply_the_log_is_live_but_not_ready(cluster: Cluster) -> None:
    async def impair(system: DistributedActorSystem) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(raft_host_of(system).health), "blocked_reason", "it needs a callback")
            assert system.health() == NodeHealth(True, False, "it cannot apply the log: it needs a callback")
            assert (await scrape_here(system))["node_apply_blocked"] == 1

    await start(cluster)
    await cluster.run_on("n2", impair)


@pytest.mark.extended
async def test_removed_stopping_or_failed_node_is_not_ready(cluster: Cluster) -> None:
    async def leave(system: DistributedActorSystem) -> None:
        ending = asyncio.create_task(system.shutdown())
        for _ in range(2):
            await asyncio.sleep(0)
        assert system.health() == NodeHealth(True, False, "it is shutting down")
        await ending
        assert not system.health().is_live

    async def fail(system: DistributedActorSystem) -> NodeHealth:
        node_of(system).failure.error = StorageError("no disk")
        health = system.health()
        node_of(system).failure.error = None
        return health

    test = await start(cluster)
    await test.change_members(remove=["n3"])
    await asyncio.sleep(3)
    assert cluster.systems["n3"].health().reason == "it is not a member of a cluster"
    assert await cluster.run_on("n2", fail) == NodeHealth(
        False, False, "Raft has stopped on this node: no disk"
    )
    await cluster.run_on("n1", leave)


@pytest.mark.extended
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_member_is_not_ready_while_it_gets_a_snapshot(
    cluster: Cluster, restarts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test prolongs the snapshot transfer by making the member drop its chunks."""
    test = await cluster.start(3, Slow, snapshot_every=10, kept_entries=0)
    await test.transfer_leadership("n1")
    for _ in range(30):
        await commit(cluster, 0.0)
    await asyncio.sleep(2)
    if restarts:
        await cluster.kill("n3")
    else:
        cluster.partition(["n1", "n2"], ["n3"])
        await asyncio.sleep(30)  # the connections end, so no entry arrives late
    for _ in range(50):
        await commit(cluster, 0.0)
    await asyncio.sleep(5)
    with monkeypatch.context() as patch:
        patch.setattr("casty.raft.install_snapshot._assemble", lambda *_: None)
        cluster.heal()
        restart = asyncio.create_task(cluster.restart("n3") if restarts else asyncio.sleep(0))
        await asyncio.sleep(0 if restarts else 15)
        for _ in range(100):
            await asyncio.sleep(0.1)
            assert "n3" not in cluster.systems or not (await cluster.run_on("n3", health_of)).is_ready
    await restart
    await asyncio.sleep(5)
    assert cluster.systems["n3"].health().is_ready

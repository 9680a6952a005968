"""Leader selection while members replay their logs or restore their snapshots."""

import asyncio
from collections.abc import Callable

import pytest

from casty import DistributedActorSystem
from casty.testing import Cluster
from tests.cluster.harness import until
from tests.raft_host.inside import core_of, stall_entries, stall_snapshots
from tests.support.actors import Total

pytestmark = pytest.mark.extended

NODES = ("n1", "n2", "n3")

type Stall = Callable[[DistributedActorSystem, Callable[[], bool]], None]

each_stall = pytest.mark.parametrize("stall", [stall_entries, stall_snapshots])


class SlowStores:
    """A test cluster in which the members named in `stalled` stop applying entries or restoring snapshots."""

    def __init__(self, cluster: Cluster, stall: Stall) -> None:
        self.stalled: set[str] = set()
        self._cluster = cluster
        self._stall = stall

    async def start(self) -> None:
        """Start three members led by n1, and increment a counter before and after they take snapshots."""
        self.system = await self._cluster.start(3, self._set_up, kept_entries=0)
        await self.system.transfer_leadership("n1")
        await self.add()
        await asyncio.sleep(1)
        for node in NODES:
            await self._cluster.run_on(node, lambda system: system.create_snapshot())
        await self.add()
        await asyncio.sleep(1)

    def _set_up(self, system: DistributedActorSystem) -> None:
        system.replicate("counter", Total)
        self._stall(system, lambda: system.node_id in self.stalled)

    async def add(self, timeout: float = 4) -> object:
        return await self.system.ref("counter", Total).ask(1, timeout=timeout)

    async def restart_stalled(self, *nodes: str) -> None:
        """Kill and restart `nodes`, which then hang while they load their data until removed from `stalled`."""
        computers = self._cluster.computers
        self.stalled.update(nodes)
        for node in nodes:
            await self._cluster.kill(node)
        for node in nodes:
            computers.start(computers.hosts[computers.names.index(node)])
        await asyncio.sleep(3)

    @property
    def term(self) -> int:
        return core_of(self._cluster.systems["n3"]).term


async def elected(cluster: Cluster) -> str:
    """Wait for a member to win an election, and return it even if it is still replaying its log."""
    await until(lambda: cluster.computers.leader is not None)
    return cluster.computers.name_of(cluster.computers.leader)


@each_stall
@pytest.mark.parametrize(("replaying", "steady"), [("n2", "n3"), ("n3", "n2")])
@pytest.mark.slow_except("n2-n3-stall_entries", "n3-n2-stall_snapshots")
async def test_stopping_leader_passes_over_a_replaying_member(
    cluster: Cluster, stall: Stall, replaying: str, steady: str
) -> None:
    """REQUEST-11, TRANSFER-3: A stopping leader transfers leadership to the voter that is not replaying its
    log, in one election.
    """
    stores = SlowStores(cluster, stall)
    await stores.start()
    await stores.restart_stalled(replaying)
    term = stores.term
    await cluster.run_on("n1", lambda system: system.shutdown())
    assert await stores.add() == 3
    assert await cluster.leader() == steady
    assert stores.term == term + 1


@each_stall
@pytest.mark.slow_except("stall_entries")
async def test_replaying_member_that_wins_an_election_transfers_leadership(
    cluster: Cluster, stall: Stall
) -> None:
    """REQUEST-11: A member elected while replaying its log passes leadership to an up-to-date voter.

    After the leader's crash, n2 campaigns first, because voters take turns in the order of their ids.
    """
    stores = SlowStores(cluster, stall)
    await stores.start()
    await stores.restart_stalled("n2")
    await cluster.kill("n1")
    assert await elected(cluster) == "n2"
    assert await stores.add() == 3
    assert await cluster.leader() == "n3"


@each_stall
@pytest.mark.slow_except("stall_entries")
async def test_first_member_to_finish_leads_if_all_are_replaying(cluster: Cluster, stall: Stall) -> None:
    """REQUEST-11: If all members are replaying their logs, the elected leader stays until another member
    finishes.

    Leadership then moves to that member, and does not move again when the rest finish.
    """
    stores = SlowStores(cluster, stall)
    await stores.start()
    await stores.restart_stalled(*NODES)
    first = await elected(cluster)
    term = stores.term
    await asyncio.sleep(10)
    assert stores.term == term

    fastest = next(node for node in NODES if node != first)
    stores.stalled.remove(fastest)
    assert await stores.add() == 3
    stores.stalled.clear()
    await asyncio.sleep(5)
    assert await cluster.leader() == fastest
    assert stores.term == term + 1


@each_stall
@pytest.mark.slow_except("stall_snapshots")
async def test_member_is_chosen_again_as_soon_as_its_replay_ends(cluster: Cluster, stall: Stall) -> None:
    """REQUEST-11: A leadership transfer picks a member that finished replaying its log a moment ago.

    The member reports the change without waiting for its next periodic report.
    """
    stores = SlowStores(cluster, stall)
    await stores.start()
    await stores.restart_stalled("n2")
    await stores.restart_stalled("n3")
    await asyncio.sleep(0.3)
    stores.stalled.remove("n3")
    await asyncio.sleep(0.1)
    await stores.system.transfer_leadership()
    await asyncio.sleep(0.1)
    assert await cluster.leader() == "n3"


async def test_running_member_replays_when_it_receives_a_snapshot(cluster: Cluster) -> None:
    """REQUEST-11: A running member that is still restoring a received snapshot is passed over in a leadership
    transfer.
    """
    stores = SlowStores(cluster, stall_snapshots)
    await stores.start()
    stores.stalled.add("n2")
    cluster.partition(["n2"], ["n1", "n3"])
    await asyncio.sleep(10)
    for _ in range(2):
        await stores.add()
        await cluster.run_on("n1", lambda system: system.create_snapshot())
    cluster.heal()
    await asyncio.sleep(10)
    assert core_of(cluster.systems["n2"]).snapshot_index == core_of(cluster.systems["n1"]).snapshot_index
    await stores.system.transfer_leadership()
    assert await cluster.leader() == "n3"


async def test_leader_whose_store_falls_behind_keeps_leading(cluster: Cluster) -> None:
    """REQUEST-11: A leader that is slow to apply new entries stays leader, and the waiting call completes.

    A busy member is not replaying, even though the other voters have applied more.
    """
    stores = SlowStores(cluster, stall_entries)
    await stores.start()
    term = stores.term
    stores.stalled.add("n1")
    call = asyncio.create_task(stores.add(timeout=30))
    await asyncio.sleep(10)
    assert not call.done()
    stores.stalled.clear()
    assert await call == 3
    assert stores.term == term

"""`casty status` reports the actual state of a simulated cluster."""

import asyncio
from typing import Any

import pytest

from casty import CommitUncertainError, DistributedActorSystem
from casty.cli.admin.status import fetch_report, format_report, wait_for_restart
from casty.errors import ChangeRefusedError
from casty.monitoring.report import State
from casty.monitoring.survey import survey
from casty.network.duplicate_ids import FORGET_SECONDS
from casty.testing import Cluster, run
from casty.testing.cluster import PORT
from casty.testing.virtual_time import ADDRESS
from casty.types import LogPosition
from tests.cluster.inside import node_parts
from tests.raft_host.harness import Members, Notes, Values, commit
from tests.replicated.inside import host_of

pytestmark = pytest.mark.extended


class Faulty(Values):
    """A state machine that hangs or fails to take snapshots when a command tells it to."""

    async def apply(self, command: Any, at: LogPosition) -> None:
        self.is_held = command == "hang"
        await super().apply(command, at)

    async def create(self) -> bytes:
        if self.seen[-1:] == ["no snapshots"]:
            raise ValueError("no snapshots")
        return await super().create()


@pytest.fixture
async def system(cluster: Cluster) -> DistributedActorSystem:
    """Provide a non-member node that is connected to three members, with n1 as the leader."""
    system = await cluster.start(3, Members(Faulty))
    await system.transfer_leadership("n1")
    assert (await fetch_report(system)).exit_status == 0
    return system


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.slow_except("0", "1")
def test_status_works_when_seeds_are_aliases_of_the_node_addresses(seed: int) -> None:
    """[PEER-7] With seeds such as DNS names, a second connection to a node replaces the one that carried the
    request.
    """

    async def main() -> None:
        cluster = Cluster()
        await cluster.start(3)
        network, hosts = cluster.computers.network, cluster.computers.hosts
        network.hosts |= {f"127.2.0.{number}": host.interface for number, host in enumerate(hosts)}
        seeds = [f"127.2.0.{number}:{PORT}" for number in range(3)]
        for number in range(3):
            async with DistributedActorSystem(ADDRESS, 0, seeds, member=False, node_id=f"c{number}") as system:
                await system.lookup("$cluster")
                report = await fetch_report(system)
                assert (report.exit_status, report.relays) == (0, {})

    run(main, seed=seed)


async def test_nodes_that_only_the_command_cannot_reach_are_asked_through_another(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """The status is complete even if the command cannot reach the leader or a majority directly."""
    for node in ("n1", "n2"):
        cluster.computers.network.cut(ADDRESS, host_of(cluster, node).address)
    for _ in range(3):  # Repeat until the command's connections have timed out.
        report = await fetch_report(system)
        assert (report.exit_status, report.leader, report.relays) == (0, "n1", {"n1": "n3", "n2": "n3"})
        await asyncio.sleep(3)
    assert f"n1 did not answer directly at 127.1.1.1:{PORT}, so n3 relayed its status." in format_report(
        report, ""
    )
    await cluster.kill("n2")
    report = await fetch_report(system)
    assert (report.exit_status, report.problems) == (1, {"n2": State.UNREACHABLE})


async def test_members_that_cannot_reach_each_other_are_cut_off(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    """The report blames the partition, and does not suggest a recovery because no disk is lost."""
    cluster.partition(["n1", "n2"], ["n3"])
    await asyncio.sleep(2.5)  # The connections have not timed out yet.
    report = await fetch_report(system)
    assert (report.exit_status, report.problems) == (1, {"n3": State.CUT_OFF})
    cluster.partition(["n1"], ["n2"])
    await asyncio.sleep(10)
    report = await fetch_report(system)
    assert (report.exit_status, {*report.problems.values()}) == (2, {State.CUT_OFF})
    assert "it cannot accept writes" in format_report(report, "")
    assert "recover" not in format_report(report, "")


async def test_a_disk_that_hangs_is_named(cluster: Cluster, system: DistributedActorSystem) -> None:
    """The hang is reported even if the write has just begun, and the member does not count for a majority."""
    host_of(cluster, "n3").disk.stalled_until = cluster.computers.clock.now + 20
    await commit(cluster, "a")
    report = await fetch_report(system)
    assert (report.exit_status, report.problems, report.spare) == (1, {"n3": State.HANGS}, 0)
    await asyncio.sleep(20)
    assert (await fetch_report(system)).problems == {"n3": State.SLOW}
    await asyncio.sleep(20)
    assert (await fetch_report(system)).exit_status == 0


async def test_a_failed_snapshot_is_reported_until_the_next_one(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    await commit(cluster, "no snapshots")
    with pytest.raises(ValueError, match="no snapshots"):
        await cluster.run_on("n1", lambda node: node.create_snapshot())
    report = await fetch_report(system)
    assert (report.exit_status, report.problems, report.spare) == (1, {"n1": State.UNSAVED}, 1)
    assert "The last one raised ValueError('no snapshots')." in format_report(report, "")
    await commit(cluster, "a")
    await cluster.run_on("n1", lambda node: node.create_snapshot())
    assert (await fetch_report(system)).exit_status == 0


async def test_a_member_that_lacks_a_class_is_named(cluster: Cluster, system: DistributedActorSystem) -> None:
    async def add(node: DistributedActorSystem) -> None:
        node.replicate("more", Notes)

    for node in ("n1", "n2"):
        await cluster.run_on(node, add)
    report = await fetch_report(system)
    assert (report.exit_status, report.problems) == (1, {"n3": State.MISSING_CODE})
    assert "n3 lacks code. Other members have the replicated actors 'more'." in format_report(report, "")
    assert report.can_continue_deploy("n1")
    await cluster.run_on("n3", add)
    assert (await fetch_report(system)).exit_status == 0


async def test_wait_for_restart_blocks_until_every_member_is_up(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    with pytest.raises(ChangeRefusedError, match="n4 is not a member; the members are n1, n2, n3"):
        await wait_for_restart(system, "n4", "")
    await cluster.kill("n3")
    waits = [asyncio.create_task(wait_for_restart(system, node, "", 60)) for node in ("n2", "n3")]
    assert not (await asyncio.wait(waits, timeout=30))[0]
    await cluster.restart("n3")
    assert [report.exit_status for report in await asyncio.gather(*waits)] == [0, 0]


async def test_member_with_a_hanging_apply_callback_is_reported_as_stuck(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    with pytest.raises(CommitUncertainError, match="10 s"):
        await commit(cluster, "hang", timeout=10)
    report = await fetch_report(system)
    assert (report.exit_status, {*report.problems.values()}) == (2, {State.STUCK})


@pytest.mark.parametrize(("duplicate_of", "seed"), [("n2", "n1"), ("n2", "n2"), ("n1", "n3")])
@pytest.mark.slow_except("n2-n1")
async def test_a_second_process_with_the_id_of_a_member_is_reported_while_it_runs(
    cluster: Cluster, system: DistributedActorSystem, duplicate_of: str, seed: str
) -> None:
    """[HELLO-6] [HELLO-7] The command learns the duplicate's address from the members that refuse its
    connections.
    """
    seeds = [f"{host_of(cluster, seed).address}:{PORT}"]
    async with DistributedActorSystem(ADDRESS, 5000, seeds, node_id=duplicate_of):
        for _ in range(10):
            await asyncio.sleep(4)
            report = await fetch_report(system)
            assert (report.exit_status, report.problems, report.spare) == (
                1,
                {duplicate_of: State.DUPLICATE},
                1,
            )
        assert f"Stop the one at {ADDRESS}:5000." in format_report(report, "")
    await asyncio.sleep(FORGET_SECONDS + 2)
    assert (await fetch_report(system)).exit_status == 0


async def test_restarted_member_is_not_listed_twice(cluster: Cluster, system: DistributedActorSystem) -> None:
    for node in ("n1", "n2", "n3"):
        await cluster.kill(node)
        await cluster.restart(node)
        assert (await fetch_report(system)).exit_status == 0


async def test_removed_member_is_reported_as_not_a_member(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    await system.change_members(remove=["n3"])
    report = await fetch_report(system)
    assert list(report.members) == ["n1", "n2"]
    assert "n3 is not a member. Stop it, or add it" in format_report(report, "")

    restarting = asyncio.create_task(cluster.restart("n3"))  # waits until the node is ready
    await asyncio.sleep(10)
    assert "n3 is not a member. Stop it, or add it" in format_report(await fetch_report(system), "")

    await system.change_members(add=["n3"])
    await restarting
    assert "not a member" not in format_report(await fetch_report(system), "")


async def test_partition_between_followers_is_reported_by_the_command_and_every_web_page(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    cluster.partition(["n2"], ["n3"])
    await asyncio.sleep(20)
    pages = [await cluster.run_on(name, lambda member: survey(node_parts(member))) for name in cluster.systems]
    for report in [await fetch_report(system), *pages]:
        assert (report.exit_status, report.spare) == (1, 0)
        assert "n2 has no connection with n3." in format_report(report, "")
        assert not report.can_continue_deploy("n2")
    cluster.heal()
    await asyncio.sleep(20)
    assert (await fetch_report(system)).exit_status == 0


async def test_rolling_restart_is_not_mistaken_for_a_partition(
    cluster: Cluster, system: DistributedActorSystem
) -> None:
    async def restart_all() -> None:
        for name in ("n3", "n2", "n1"):
            await cluster.stop(name)
            await asyncio.sleep(15)  # the others now dial it only rarely
            await cluster.restart(name)
            await wait_for_restart(system, name, "")

    restarts = asyncio.create_task(restart_all())
    while not restarts.done():
        assert "partitioned" not in format_report(await fetch_report(system), "")
        await asyncio.sleep(0.01)
    await restarts

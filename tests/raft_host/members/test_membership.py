"""Formation: which nodes become members, and how many the cluster needs."""

import asyncio
from pathlib import Path

import pytest

from casty import CommitUncertainError, SystemStoppedError
from casty.raft.types import HardState, NodeId, ServerId, StoreId, Term, Write
from casty.storage.files import FileStorage
from tests.cluster.actors import Echo
from tests.cluster.harness import append, cluster, meshed, node, others, until, within
from tests.network.inside import identity_of
from tests.raft_host.inside import raft_host_of


async def test_wait_ready_waits_for_the_cluster_to_form() -> None:
    """FORM-6: The wait lasts until entry 1 commits, and raises on a timeout or a shutdown."""
    async with node(node_id="a") as a:
        with pytest.raises(TimeoutError):
            await a.wait_ready(0.01)
        assert not raft_host_of(a).readiness.waiters
        waiting = asyncio.create_task(a.wait_ready())
        async with node(a, node_id="b"):
            assert not waiting.done()
            async with node(a, node_id="c"):
                await within(waiting)
                await a.wait_ready()

    async with node(node_id="a") as a:
        waiting = asyncio.create_task(a.wait_ready())
        await asyncio.sleep(0)
    with pytest.raises(SystemStoppedError):
        await within(waiting)


async def test_two_node_cluster_needs_both_nodes() -> None:
    """FORM-3, COMMIT-1."""
    async with cluster(2) as nodes:
        leader = await append(nodes, "x")
        await others(nodes, leader)[0].shutdown()
        with pytest.raises(CommitUncertainError):
            await leader.append_command("y", timeout=0.05)


@pytest.mark.extended
async def test_nodes_that_only_join_form_no_cluster_and_hinder_none() -> None:
    """HELLO-4, FORM-4: Nodes with `join_only` wait until a cluster has formed without them, and can then be
    added.
    """
    async with (
        node(node_id="j1", join_only=True) as j1,
        node(j1, node_id="j2", join_only=True) as j2,
        node(j1, node_id="j3", join_only=True) as j3,
    ):
        await meshed(j1, j2, j3)
        with pytest.raises(TimeoutError, match="it is join-only, and has not reached a cluster"):
            await j1.wait_ready(0.01)
        async with (
            node(j1, node_id="n1") as n1,
            node(j1, n1, node_id="n2") as n2,
            node(j1, n1, node_id="n3") as n3,
        ):
            await within(n3.wait_ready())
            await n3.change_members(["j1"])
            await within(j1.wait_ready())
            assert {member.node_id for member in n2.members} == {"j1", "n1", "n2", "n3"}


async def test_node_announces_the_size_of_the_member_list_that_it_voted_for(tmp_path: Path) -> None:
    """FORM-5, HELLO-4: A changed size option must not keep a node out of the cluster that it has
    voted to form.
    """
    store = FileStorage.open(tmp_path / "n1", NodeId("n1"))
    members = ServerId(NodeId("n1"), store.load().store_id), ServerId(NodeId("n2"), StoreId(bytes(16)))
    store.write([Write(1, HardState(Term(1), None, members))])
    store.close()
    async with node(node_id="n1", persistence_dir=tmp_path / "n1", join_only=True) as n1:
        assert identity_of(n1).expected_size == 2


async def test_an_extra_node_hosts_actors_and_has_no_log(caplog: pytest.LogCaptureFixture) -> None:
    """MEMBERS-6: A node that arrives after the cluster has formed is not added automatically."""
    async with cluster() as nodes, node(nodes[0], node_id="extra") as extra:
        await meshed(*nodes, extra)
        await extra.spawn(Echo, name="echo")
        assert await (await nodes[1].lookup("echo")).ask("hi") == "hi"
        leader = await append(nodes, "x")
        assert not extra.is_leader
        assert extra.commit_index == 0
        assert await extra.append_command("y") is False
        assert leader.commit_index == 2


async def test_surplus_node_before_formation_is_named_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    """FORM-4, FORM-11: A cluster of two does not form with three connected nodes."""
    async with node(node_id="a", size=2) as a:  # noqa: SIM117 (reads in the order it happens)
        async with node(a, node_id="b", size=2, election_timeout=5.0) as b:
            async with node(a, node_id="c", size=2, election_timeout=5.0) as c:
                await meshed(a, b, c)
                await until(lambda: "cannot form a cluster of 2" in caplog.text)
                assert all(f"{name}/" in caplog.text for name in "abc")
                reports = [line for line in caplog.messages if "cannot form a cluster of 2" in line]
                assert all("correct expected_cluster_size" in line for line in reports)

"""A member returns after another process has taken its node id."""

import contextlib
import logging
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from casty import DistributedActorSystem
from tests.cluster.harness import accepted, append, cluster, durable, leader_of, meshed, node, until, within
from tests.network.inside import address_book_of, identity_of, mesh_of, node_of, routes_of
from tests.raft_host.harness import raft_of
from tests.support.peers import peer_of

pytestmark = pytest.mark.extended


@contextlib.asynccontextmanager
async def replaced(path: Path) -> AsyncIterator[list[DistributedActorSystem]]:
    """Yield the members n1 and n2, and a learner that took the id of n3 while n3 was down."""
    async with cluster(each=durable(path)) as (n1, n2, n3):
        await append([n1, n2, n3], "before")
        await n3.shutdown()
        async with node(n1, node_id="n3", persistence_dir=path / "empty") as learner:
            await until(lambda: raft_of(learner).status().membership_state == "member")
            yield [n1, n2, learner]


async def test_the_listed_member_gets_its_id_back(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """HELLO-12: The listed member displaces a running learner with its id, so the cluster can survive another
    failure.
    """
    async with (
        replaced(tmp_path) as (n1, n2, learner),
        node(n1, node_id="n3", persistence_dir=tmp_path / "n3") as n3,
    ):
        await within(n3.wait_ready())
        await n2.shutdown()
        await append([n1, n3], "after")
        assert node_of(learner).is_started
    told = [line.message for line in caplog.records if line.levelno == logging.WARNING]
    assert any(text.startswith("node n1 reported: the server that the cluster knows as n3") for text in told)


async def test_two_processes_of_one_id_do_not_displace_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """HELLO-12, HELLO-7: While both processes run, the listed member stays connected and the other
    is refused.
    """
    monkeypatch.setattr("casty.network.handshake.ID_CONFLICT_SECONDS", 0.2)
    async with (
        replaced(tmp_path) as (n1, n2, learner),
        node(n1, node_id="n3", persistence_dir=tmp_path / "n3") as n3,
    ):
        await within(n3.wait_ready())
        await meshed(n1, n2, n3)
        routes = [*routes_of(n3).accepted.values(), *routes_of(n3).dialed.values()]
        assert {connection.node_id for connection in routes} == {"n1", "n2"}
        attempts = address_book_of(learner)._attempts.values()
        await until(lambda: max((each.failures for each in attempts), default=0) >= 4, "four refusals")
        assert not routes_of(learner).accepted
        assert not routes_of(learner).dialed
        assert all(connection.is_open for connection in routes)


async def test_a_new_node_is_added_although_it_knows_another_process_with_the_leader_s_id() -> None:
    """HELLO-12: A node without a log prefers the process that belongs to a cluster."""
    async with (
        node(node_id="new", join_only=True) as new,
        node(new, node_id="n1", join_only=True) as other,
        cluster() as nodes,
    ):
        await meshed(new, other)
        leader = await leader_of(nodes)
        if leader is not nodes[0]:
            await leader.transfer_leadership("n1")
        mesh_of(new).learn([("n1", str(nodes[0].listen))])
        mesh_of(nodes[0]).learn([("new", str(new.listen))])
        await nodes[1].change_members(["new"])
        await within(new.wait_ready())


async def test_stale_copy_of_a_members_directory_does_not_displace_a_running_learner(tmp_path: Path) -> None:
    """HELLO-12, HELLO-11: A node with the learner's id and outdated data is refused with STALE_DATA, and
    the learner stays connected.
    """
    async with cluster(each=durable(tmp_path)) as (n1, _, n3):
        store_id, boot_id = identity_of(n3).store_id, os.urandom(16)
        await until(lambda: accepted(n1, "n3", "raft"))
        await n3.shutdown()
        async with node(n1, node_id="n3", persistence_dir=tmp_path / "empty") as learner:
            await until(lambda: raft_of(learner).status().membership_state == "member")
            before = accepted(n1, "n3", "raft")
            async with peer_of(n1, "n3", boot_id=boot_id, greet=False) as copy:
                hello = {"member": True, "store_id": store_id, "revision": 1, "boots": [[boot_id, 1]]}
                copy.send(copy.hello(**hello))
                assert await copy.refused() == "STALE_DATA"
            assert before.is_open

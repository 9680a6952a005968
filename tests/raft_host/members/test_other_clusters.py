"""A connected server joins another cluster of the same name."""

import os

import pytest

from casty.base import _protocol as p
from casty.errors import ChangeRefusedError
from tests.cluster.harness import cluster, node, until
from tests.network.inside import mesh_of, routes_of
from tests.raft_host.inside import raft_host_of
from tests.support.peers import peer_of


async def test_a_member_closes_all_connections_with_a_server_of_another_cluster() -> None:
    """MEMBERS-15: This includes connections on which the server has not announced its cluster id."""
    boot_id, store_id = os.urandom(16), os.urandom(16)
    async with (
        cluster(1) as (n1,),
        peer_of(n1, "n2", boot_id=boot_id, store_id=store_id, member=True, lane="raft") as raft,
        peer_of(n1, "n2", boot_id=boot_id, store_id=store_id, member=True, lane="actor") as actor,
    ):
        raft.say(p.PEER_LIST, "n2", {"peers": [], "cluster_id": os.urandom(16)})
        assert await raft.error() == ("CLUSTER_MISMATCH", "MEMBERS-15")
        assert await actor.refused() == "CLUSTER_MISMATCH"


async def test_a_leader_does_not_add_a_server_that_has_joined_another_cluster() -> None:
    """MEMBERS-15: The server had no cluster id at its hello, so HELLO-4 did not refuse it."""
    async with (
        cluster(1) as (ours,),
        cluster(1, node_id="theirs") as (theirs,),
        node(ours, node_id="new", join_only=True) as new,
    ):
        await until(lambda: ("new", "raft") in routes_of(ours).dialed)
        before = raft_host_of(ours).cluster.configuration
        mesh_of(new).learn([("theirs", str(theirs.listen))])
        mesh_of(theirs).learn([("new", str(new.listen))])
        await theirs.change_members(["new"])
        await until(lambda: all(connection.node_id != "new" for connection in routes_of(ours).all()))
        with pytest.raises(ChangeRefusedError, match="new"):
            await ours.change_members(["new"], timeout=0.2)
        assert raft_host_of(ours).cluster.configuration == before

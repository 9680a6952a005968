"""Test steps that announce a cluster id to the node under test, and check that it announces its own."""

import asyncio

from conformance.harness.connection import Received
from conformance.harness.peer.peer import Peer
from conformance.harness.peer.scripted_cluster import ScriptedCluster
from conformance.wire.describe import summary
from conformance.wire.message import message


def is_request_of_member(received: Received) -> bool:
    """Return whether a frame is a Raft request that only a server with a cluster id may send (FORM-3)."""
    if received.kind in ("PRE_VOTE_REQUEST", "VOTE_REQUEST"):
        return not received["formation"]
    return received.kind in ("APPEND_ENTRIES_REQ", "INSTALL_SNAPSHOT_REQ", "TIMEOUT_NOW")


def expect_announced(scripted: ScriptedCluster) -> None:
    """Require that the node announced its cluster id on each connection before any Raft request (PEER-20).

    Vote requests in a new cluster's first election are exempt, because no cluster id exists yet.
    """
    for peer in scripted.peers:
        for connection in peer.connections:
            frames = (
                *connection.inbox.all,
                *(each for each in peer.requests.all if each.connection is connection),
            )
            announced = connection.hello.get("cluster_id") if connection.hello is not None else None
            for received in frames:
                if received.kind == "PEER_LIST.peers":
                    announced = received.get("cluster_id") or announced
                elif is_request_of_member(received) and announced != scripted.cluster_id:
                    expected = f"the cluster id on {connection.inbox.name}, before this request (PEER-20)"
                    got = "no cluster id" if announced is None else f"the id {announced.hex()}"
                    raise received.failure(expected, f"{got}, then {summary(received.message)}")


async def wait_for_pre_vote(peer: Peer) -> None:
    """Wait until the node under test, as a member of a formed cluster, asks `peer` for a pre-vote.

    The request may arrive on a connection that either side dialed (PEER-13).
    """
    inboxes = (peer.requests, peer.raft.inbox)
    waiting = [asyncio.create_task(inbox.receive("PRE_VOTE_REQUEST", formation=False)) for inbox in inboxes]
    try:
        await next(asyncio.as_completed(waiting))
    finally:
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)


def announce_cluster_id(peer: Peer, cluster_id: bytes) -> None:
    """Make the simulated `peer` announce `cluster_id` in a PEER_LIST, as if it learned it after connecting."""
    peer.cluster_id = cluster_id
    peer.raft.send(message("PEER_LIST.peers", peer.node_id, peers=[], cluster_id=cluster_id))

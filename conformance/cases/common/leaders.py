"""Steps for the cases about leaders, shared by several groups."""

from __future__ import annotations

from conformance.harness.peer.peer import Peer


def cut_requests(peer: Peer) -> None:
    """Ends the connections that the node dialled to this peer, and drops what came on them."""
    for connection in [each for each in peer.connections if each is not peer.raft]:
        connection.reset()
    peer.requests.skip()

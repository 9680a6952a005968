"""A test step that resets the connections from the leader under test to a simulated follower."""

from __future__ import annotations

from conformance.harness.peer.peer import Peer


def reset_dialed_connections(peer: Peer) -> None:
    """Reset the connections that the node under test dialed to `peer`, and discard its unread requests."""
    for connection in [each for each in peer.connections if each is not peer.raft]:
        connection.reset()
    peer.requests.skip()

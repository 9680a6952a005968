"""Steps for a simulated follower of the leader under test: losing its connections, and catching up."""

from collections.abc import AsyncIterator

from conformance.harness.connection import Received
from conformance.harness.env import CaseEnv
from conformance.harness.peer.peer import Peer
from conformance.outcome import ExpectationFailed


def reset_dialed_connections(peer: Peer) -> None:
    """Reset the connections that the node under test dialed to `peer`, and discard its unread requests."""
    for connection in [each for each in peer.connections if each is not peer.raft]:
        connection.reset()
    peer.requests.skip()


async def requests_until_stored(env: CaseEnv, peer: Peer, index: int) -> AsyncIterator[Received]:
    """Yield each AppendEntries request to `peer` for the caller to answer, until `peer` has the entry `index`.

    Raises:
        ExpectationFailed: The peer's log did not grow within the timeout, even if heartbeats kept arriving.
    """
    deadline = env.trace.now() + env.timeout
    while (stored := peer.stored) < index:
        yield await peer.requests.receive("APPEND_ENTRIES_REQ")
        if peer.stored > stored:
            deadline = env.trace.now() + env.timeout
        elif env.trace.now() > deadline:
            expected = f"entry {stored + 1} for {peer.node_id}"
            raise ExpectationFailed(expected, "only requests without it", seconds=env.timeout)

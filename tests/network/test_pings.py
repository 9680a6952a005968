"""Pings: a peer that seems silent keeps its connection if the silence has another cause."""

from __future__ import annotations

import asyncio

from casty.network.connection import Connection
from tests.cluster.harness import accepted, client, until, within
from tests.network.inside import node_of
from tests.support.peers import congested, peer_of


async def test_a_node_that_was_blocked_pings_before_it_disconnects() -> None:
    """PEER-9: The silence may have been caused by the node's own blocked event loop."""
    async with client(node_id="a") as a, peer_of(a) as peer:
        connection = accepted(a, "peer")
        connection.heard_at -= 60
        node_of(a).tick()
        assert connection.is_open
        assert connection.pinged_at is not None
        assert await peer.ask("nobody", 1)
        assert connection.pinged_at is None


def ping_long_ago(connection: Connection) -> None:
    """Make the connection look as if a ping had gone unanswered for a minute."""
    connection.heard_at -= 60
    connection.pinged_at = connection.heard_at


async def test_a_peer_that_reads_a_large_frame_slowly_is_alive() -> None:
    """PEER-9: The ping is queued behind the large frame, so progress in sending counts as a sign of life."""
    async with congested() as congestion:
        a = congestion.node
        connection = congestion.connection
        node_of(a).tick()
        before = connection.out.backlog
        congestion.peer.resume_reading()
        reading = asyncio.create_task(congestion.peer.next())
        await until(lambda: connection.out.backlog < before)
        ping_long_ago(connection)  # as if sending had stalled briefly
        node_of(a).tick()
        assert (connection.is_open, connection.pinged_at) == (True, None)
        assert len((await within(reading)).payload) == 15 << 20
        await within(congestion.sending)

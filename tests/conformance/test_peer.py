"""Tests of which messages a scripted peer handles itself, and which it leaves to its case."""

import asyncio
import contextlib
import socket
from random import Random

import pytest

from conformance._protocol import PING
from conformance.harness.connection import split_address
from conformance.harness.peer.peer import Peer
from conformance.harness.proxy.relay import Relay
from conformance.trace.record import Sent
from conformance.trace.store import Trace
from conformance.wire.message import message


@pytest.mark.real_time
async def test_peer_answers_the_compatibility_check_and_leaves_other_requests_to_the_case() -> None:
    """[CHECK-1] A node that gets no answer stays unready, and would give up leadership in the
    middle of a case.
    """
    node = Peer("n1", size=3, trace=Trace(), rng=Random(1), timeout=20)
    peer = Peer("n2", size=3, trace=Trace(), rng=Random(2), timeout=20)
    try:
        connection = await node.dial(await peer.listen(), "n2", lane="actor")
        connection.send(message("ASK_REQ", "$replicas", id=1, message={"op": "reads", "keys": [b"key"]}))
        connection.send(message("ASK_REQ", "$replicas", id=2, message={"op": "other"}))

        request = await peer.requests.receive("ASK_REQ")
        assert request["id"] == 2
        response = await connection.receive("ASK_RES")
        assert response["id"] == 1
        assert response["value"] == {"reads": False}
    finally:
        await node.close()
        await peer.close()


@pytest.mark.real_time
async def test_responses_that_arrive_before_a_pong_can_still_be_received() -> None:
    """[MSG-3] A node may answer a request before it answers a later ping."""
    client = Peer("client", size=3, trace=Trace(), rng=Random(1), timeout=5)
    node = Peer("n1", size=3, trace=Trace(), rng=Random(2), timeout=5)
    try:
        connection = await client.dial(await node.listen(), "n1", lane="actor")
        for id in (1, 2):
            node.connections[0].send(message("ASK_RES", "", id=id, value=None))
        await connection.ping()
        await connection.ping()

        assert [(await connection.receive("ASK_RES"))["id"] for _ in range(2)] == [1, 2]
        connection.inbox.expect_none("ASK_RES")
    finally:
        await client.close()
        await node.close()


@pytest.mark.real_time
async def test_the_suite_sees_a_node_close_a_half_closed_connection_after_a_ping() -> None:
    """A node may send a ping before it reads the suite's FIN, and the suite can no longer answer that ping."""
    trace = Trace()
    suite = Peer("n2", size=3, trace=trace, rng=Random(1), timeout=20)
    node = Peer("n1", size=3, trace=Trace(), rng=Random(2), timeout=20)
    try:
        connection = await suite.dial(await node.listen(), "n1", lane="actor")
        accepted = node.connections[0]
        connection.finish()
        accepted.send(message("PING", "n1", id=1, pong=False))
        accepted.finish()

        assert await connection.expect_closed() == "fin"
        pings = [record for record in trace if isinstance(record, Sent) and record.frame.type == PING]
        assert len(pings) == 1, "the trace shows a pong that was never sent"
    finally:
        await suite.close()
        await node.close()


@pytest.mark.real_time
@pytest.mark.parametrize("kind", ["peer", "relay"])
@pytest.mark.parametrize("iterations", range(6))
async def test_closing_a_listener_closes_a_connection_that_is_being_accepted(
    kind: str, iterations: int
) -> None:
    """A node may dial just as its case ends, and asyncio takes several loop iterations to accept."""
    listener: Peer | Relay
    if kind == "peer":
        listener = Peer("n2", size=3, trace=Trace(), rng=Random(1), timeout=20)
        address = await listener.listen()
    else:
        listener = Relay(Trace(), "n2")
        address = await listener.start()
    with socket.create_connection(split_address(address), timeout=5) as dialed:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await listener.close()
        with contextlib.suppress(ConnectionResetError):
            assert dialed.recv(1) == b""  # This blocks the loop, so nothing can close the socket later.

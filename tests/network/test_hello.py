"""The handshake between nodes: which peers are accepted or refused, and why."""

import asyncio
from typing import Any

import pytest

from casty.base import _protocol as p
from tests.cluster.harness import client, node, until
from tests.network.inside import node_of, routes_of
from tests.support.peers import Listener, Peer, frame, peer_of


@pytest.mark.parametrize(
    "payload",
    [{"code": "X", "rule": "X-1", "text": "over there"}, {"code": 1}, None],
    ids=["good", "bad", "nil"],
)
async def test_an_error_before_the_hello_closes_without_an_answer(
    payload: object, caplog: pytest.LogCaptureFixture
) -> None:
    """HELLO-1, ERROR-1: The error is logged even if its payload is malformed."""
    async with client(node_id="a") as a, peer_of(a, greet=False) as peer:
        peer.say(p.ERROR, "", payload)
        assert await peer.refused() is None
    assert "refuses this node: " in caplog.text


@pytest.mark.parametrize(
    ("theirs", "words"),
    [({"cluster": "other"}, "belongs to cluster"), ({"size": 4}, "expected_cluster_size")],
    ids=["cluster", "size"],
)
async def test_both_sides_log_the_reason_of_a_refusal(
    theirs: dict[str, Any], words: str, caplog: pytest.LogCaptureFixture
) -> None:
    """HELLO-4, ERROR-2: An operator can find the wrong setting in either node's log."""
    async with node(node_id="a") as a, node(a, node_id="b", **theirs) as b:
        await until(lambda: "refuses this node" in caplog.text and "closing the connection" in caplog.text)
        assert not a.peers
        assert not b.peers
    assert caplog.text.count(words) >= 2


@pytest.mark.parametrize("kind", [*range(1, 4), *range(5, 10), *range(12, 20), 0, 200])
async def test_anything_before_the_hello_closes_the_connection(kind: int) -> None:
    """HELLO-1, ERROR-1: Every frame type gets the error HELLO_EXPECTED, except ERROR, which is never
    answered.
    """
    async with client(node_id="a") as a, peer_of(a, greet=False) as peer:
        peer.say(kind, "x", {"code": "X", "rule": "Y", "text": "Z"})
        assert await peer.refused() == (None if kind == p.ERROR else "HELLO_EXPECTED")


async def test_a_seed_that_refuses_is_dialed_again() -> None:
    """PEER-2: A node retries a seed forever, however the seed refuses it."""
    async with Listener() as listener, client(listener.address, node_id="a") as a:
        for refusal in (
            frame(p.ERROR, "", {"code": "X", "rule": "Y", "text": "not\nyou"}),
            frame(p.ERROR, "", None),
            b"\x04\xff\xff",
            b"",
        ):
            peer = await listener.next()
            await peer.next()
            peer.send(refusal)
            await asyncio.sleep(0)
            peer.writer.close()
        await listener.greeted("late")
        await until(lambda: set(a.peers) == {"late"})


async def test_incomplete_hello_is_refused_with_hello_timeout() -> None:
    """HELLO-3: A peer that sends only part of its hello frame is disconnected with the error HELLO_TIMEOUT.
    Conformance case D-34 checks only the disconnection.
    """
    async with client(node_id="a") as a, peer_of(a, greet=False) as peer:
        peer.send(peer.hello()[:-1])
        assert await peer.refused() == "HELLO_TIMEOUT"


async def test_at_most_64_connections_wait_for_a_hello() -> None:
    """CLIENT-5: One more connection evicts the oldest. Connections that have sent a hello do not count."""
    async with client(node_id="a") as a:
        strangers: list[Peer] = []
        for number in range(65):
            reader, writer = await asyncio.open_connection(*a.listen)
            strangers.append(Peer(reader, writer, f"s{number}"))
        assert await strangers[0].refused() is None
        for stranger in strangers[1:]:
            await stranger.greet()
        async with peer_of(a) as peer:
            assert await peer.ask("nobody", 1)
        assert node_of(a).refused == {"handshakes": 1}
        for stranger in strangers:
            stranger.close()
        await until(lambda: not routes_of(a).all())


async def test_node_keeps_its_id_if_its_pong_has_the_same_timestamp_as_the_ping(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """HELLO-7: When a second process claims a connected node's id, the node is pinged. Its pong proves that
    it is alive even if a coarse clock has not advanced since the ping.
    """
    monkeypatch.setattr("casty.network.handshake.ID_CONFLICT_SECONDS", 0.25)
    async with client(node_id="a") as a, peer_of(a) as first, peer_of(a, greet=False) as second:
        clock = node_of(a).loop.time
        monkeypatch.setattr(node_of(a).loop, "time", lambda: (clock() // 0.25 + 1) * 0.25)
        second.send(second.hello())
        answering = asyncio.create_task(first.next())  # it answers pings
        try:
            assert (await second.next()).payload.get("code") == "NODE_ID_IN_USE"
        finally:
            answering.cancel()
            await asyncio.gather(answering, return_exceptions=True)

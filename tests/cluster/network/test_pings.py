"""Pings: silent peers are pinged, and their connections end."""

from __future__ import annotations

import asyncio

import pytest

from casty.cluster.network import mesh as connections_module
from casty.cluster.network.connection import Link
from casty.wire import _protocol as p
from tests.cluster.harness import accepted, client, until, within
from tests.support.peers import clogged, peer_of


async def test_a_ping_is_answered_at_once() -> None:
    """PEER-8."""
    async with client(node_id="a") as a, peer_of(a) as peer:
        peer.say(p.PING, "", {"id": 7, "pong": False})
        answer = await peer.next()
        assert (answer.type, answer.payload) == (p.PING, {"id": 7, "pong": True})


async def test_a_silent_peer_is_pinged_and_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    """PEER-9: a peer that answers stays connected."""
    monkeypatch.setattr(connections_module, "SWEEP_SECONDS", 0.02)
    monkeypatch.setattr(connections_module, "DEAD_SECONDS", 1.0)
    async with client(node_id="a") as a, peer_of(a, "silent") as silent, peer_of(a, "alive") as alive:
        answering = asyncio.create_task(alive.error())
        ping = await silent._frame()
        assert ping is not None
        assert ping.type == p.PING
        assert await silent.refused() is None
        assert set(a.peers) == {"alive"}
        answering.cancel()
        await asyncio.gather(answering, return_exceptions=True)


async def test_a_node_that_was_blocked_pings_before_it_disconnects() -> None:
    """PEER-9: the silence may be its own fault."""
    async with client(node_id="a") as a, peer_of(a) as peer:
        link = accepted(a, "peer")
        link.heard_at -= 60
        a.connections._sweep()
        assert link.is_open
        assert link.pinged_at is not None
        assert await peer.ask("nobody", 1)
        assert link.pinged_at is None


def ping_long_ago(link: Link) -> None:
    """As if the peer had been pinged, and nothing had come from it since."""
    link.heard_at -= 60
    link.pinged_at = link.heard_at


async def test_a_peer_that_reads_a_large_frame_slowly_is_alive() -> None:
    """PEER-9: its pong waits behind the frame."""
    async with clogged() as clog:
        a, link = clog.node, clog.link
        a.connections._sweep()
        before = link.backlog
        clog.peer.read_again()
        reading = asyncio.create_task(clog.peer.next())
        await until(lambda: link.backlog < before)
        ping_long_ago(link)  # when nothing moved for a moment
        a.connections._sweep()
        assert (link.is_open, link.pinged_at) == (True, None)
        assert len((await within(reading)).payload) == 15 << 20
        await within(clog.sending)

"""Clients that advertise an address belonging to another node (PEER-4)."""

from __future__ import annotations

import pytest

from casty.raft.types import NodeId
from tests.cluster.harness import client, dialled, meshed, until
from tests.network.inside import address_book_of
from tests.network.unreachable import fake_dns
from tests.support.peers import Listener, peer_of


@pytest.mark.event_loops
async def test_dialing_an_alias_of_a_connected_node_keeps_the_existing_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PEER-4: A peer advertises a DNS alias of a node that is already connected. The alias is dropped
    without sending a hello, which would close the existing connection.
    """
    fake_dns(monkeypatch, "alias.test", "127.0.0.1")
    async with client(node_id="a") as a, client(a, node_id="b") as b:
        await meshed(a, b)
        route = dialled(b, "a")
        async with peer_of(b, "evil", address=f"alias.test:{a.listen.port}"):
            await until(lambda: address_book_of(b).address_of(NodeId("evil")) is None)
        assert route.is_open


async def test_proxy_to_a_connected_node_does_not_replace_its_connection() -> None:
    """PEER-4: A client may advertise a proxy that leads to a connected node.

    The existing connection stays open.
    """
    async with Listener() as seed, Listener() as proxy, client(seed.address, node_id="a") as a:
        real = await seed.greeted("real")
        route = dialled(a, "real")
        async with peer_of(a, "evil", address=proxy.address):
            second = await proxy.next()
            second.send(real.hello(address=seed.address))
            await until(lambda: address_book_of(a).address_of(NodeId("evil")) is None)
            await second.refused()
        assert route.is_open

"""Peer lists: which nodes are dialed, which are ignored, and their limits."""

import asyncio
from contextlib import suppress
from typing import Any

from casty import DistributedActorSystem
from casty.base import _protocol as p
from casty.network.mesh import PEER_LIST_SECONDS
from casty.raft.types import ServerId, StoreId
from tests.cluster.actors import Echo
from tests.cluster.harness import client, cluster, dialled, free_port, meshed, until, within
from tests.network.inside import address_book_of, identity_of, mesh_of, node_of
from tests.support.peers import Listener, Peer, peer_of


async def test_an_outdated_peer_list_does_not_disturb_an_open_connection() -> None:
    """PEER-4: A peer list entry that names another node at a connected address is ignored."""
    async with Listener() as listener, client(node_id="a") as a, client(a, node_id="b") as b:
        await meshed(a, b)
        connection = dialled(a, identity_of(b).node_id)
        async with peer_of(a, "gossip", address=listener.address, boot_id=listener.boot_id) as peer:
            ghosts = [["ghost", str(b.listen)], ["gossip2", str(b.listen)], ["me", str(a.listen)]]
            peer.say(p.PEER_LIST, "gossip", {"peers": ghosts})
            await peer.ask("nobody", 1)
            await listener.greeted("gossip")
            assert dialled(a, identity_of(b).node_id) is connection
            assert not [who for who, _ in address_book_of(a).known() if who in ("ghost", "gossip2", "me")]
    async with client(node_id="a") as a:
        port = free_port()
        async with client(a, node_id="old", port=port) as old:
            await meshed(a, old)
        async with client(a, node_id="new", port=port) as new:
            await meshed(a, new)
            connection = dialled(a, identity_of(new).node_id)
            assert "old" in dict(address_book_of(a).known())
            mesh_of(a).dialing.dial_due()
            mesh_of(a).dialing.dial_due()
            assert await within(_echo(a, new)) == "hi"
            assert dialled(a, identity_of(new).node_id) is connection


async def _echo(here: DistributedActorSystem, there: DistributedActorSystem) -> Any:
    await there.spawn(Echo, name="echo")
    return await here.ref("echo", node=identity_of(there).node_id).ask("hi")


async def test_malformed_addresses_in_gossip_are_ignored() -> None:
    """PEER-5: Invalid node ids are ignored too, and a host name that cannot be resolved does no harm."""
    async with Listener() as listener, client(node_id="a") as a, peer_of(a, "x") as peer:
        wrong = [
            ["b", ""],
            ["b", "nowhere"],
            ["b", "host:0"],
            ["b", "host:65536"],
            ["b", "::1:80"],
            ["b", "a b:80"],
            ["b", "x" * 300 + ":80"],
            ["b", "0.0.0.0:80"],
            ["no node id", "127.0.0.1:1"],
            ["", "127.0.0.1:1"],
            ["a", "127.0.0.1:1"],
            ["c", "a..b:80"],
            ["d", "é" * 100 + ".example:80"],
        ]
        peer.say(p.PEER_LIST, "x", {"peers": [*wrong, ["good", listener.address]]})
        await listener.greeted("good")
        assert {who for who, _ in address_book_of(a).known()} == {"x", "c", "d", "good"}
        await until(lambda: all(not tried.in_flight for tried in address_book_of(a)._attempts.values()))
        assert await peer.ask("nobody", 1)


async def test_disconnected_node_is_omitted_from_peer_lists() -> None:
    """PEER-1: A peer list omits both disconnected nodes and nodes known only from other peer lists."""
    async with client(node_id="a") as a, peer_of(a, "here") as here:
        async with peer_of(a, "gone"):
            here.say(p.PEER_LIST, "here", {"peers": [["heard", "127.0.0.1:9"]]})
            await here.ask("nobody", 1)
        await until(lambda: "gone" not in a.peers)
        assert {"gone", "heard"} <= set(dict(address_book_of(a).known()))
        async with peer_of(a, "new", greet=False) as new:
            new.send(new.hello())
            await new.next()
            assert {who for who, _ in (await new.next()).payload["peers"]} == {"here", "new"}


async def test_a_peer_list_is_cut_to_fit_a_frame() -> None:
    """PEER-1: An oversized peer list would prevent new nodes from connecting to a large cluster."""
    async with client(node_id="a", max_frame_size=64 << 10) as a, peer_of(a, "x") as peer:
        for batch in range(8):
            told = [[f"node{batch}-{n}", f"{'h' * 240}{batch}-{n}:9"] for n in range(128)]
            peer.say(p.PEER_LIST, "x", {"peers": told})
        await peer.ask("nobody", 1)
        book = address_book_of(a)
        book.keep(ServerId(who, StoreId(bytes(16))) for who, _ in book.known())
        assert sum(len(str(address)) for _, address in book.known()) > 64 << 10
        async with peer_of(a, "y", greet=False) as other:
            other.send(other.hello())
            assert (await other.next()).name == "a"
            assert 100 < len((await other.next()).payload["peers"]) < 300
            await other.ask("nobody", 1)


async def test_the_members_of_the_cluster_are_never_forgotten() -> None:
    """PEER-2: A member stays in the address book however long it is disconnected."""
    async with cluster(2) as (one, two):
        node_of(one).tick()
        await two.shutdown()
        await until(lambda: not one.peers)
        address_book_of(one)._forget(node_of(one).loop.time() + 1e6)
        assert set(dict(address_book_of(one).known())) == {"n2"}


async def test_a_member_repeats_its_peer_list_to_a_non_member_of_its_cluster() -> None:
    """[ACTOR-137] Two non-members that forgot each other during a long partition would never dial again."""

    async def receive_peer_list(peer: Peer) -> None:
        while True:
            with suppress(TimeoutError):
                if "peers" in (await peer.next_of(p.PEER_LIST)).payload:
                    return

    async with cluster(1) as (member,):
        await member.wait_ready()
        async with peer_of(member, "probe", greet=False) as probe:
            hello = await probe.greet()
        async with peer_of(member, "non-member", client_of=hello.payload["cluster_id"]) as peer:
            for _ in range(2):
                await asyncio.wait_for(receive_peer_list(peer), PEER_LIST_SECONDS + 1)

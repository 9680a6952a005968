"""Pairs of nodes in which only one can dial the other, for example because of a firewall."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from casty import ActorNotFoundError, CommitUncertainError, DistributedActorSystem
from casty.base import _protocol as p
from casty.network.roles import ANY_ROLE
from casty.raft.types import NodeId
from tests.cluster.actors import Echo, Keeper, spawned
from tests.cluster.harness import (
    accepted,
    append,
    client,
    cluster,
    dialled,
    durable,
    free_port,
    leader_of,
    node,
    until,
    within,
)
from tests.network.inside import routes_of
from tests.network.unreachable import black_hole
from tests.raft_host.inside import core_of, raft_host_of
from tests.support.peers import Listener, frame, peer_of
from tests.support.servers import StreamServer

pytestmark = pytest.mark.usefixtures("no_task_errors")


def unused_address() -> str:
    """Return an address at which nothing listens."""
    return f"127.0.0.1:{free_port()}"


@contextlib.asynccontextmanager
async def one_way() -> AsyncIterator[tuple[DistributedActorSystem, DistributedActorSystem]]:
    """Start two nodes, `a` and `b`, where `b` has dialed `a` but `a` cannot dial `b`."""
    async with client(node_id="a") as a, client(a, node_id="b", advertise=unused_address()) as b:
        await until(lambda: (NodeId("b"), "actor") in routes_of(a).reverse)
        yield a, b


async def test_a_node_that_cannot_dial_the_others_can_lead(tmp_path: Path) -> None:
    """PEER-13: Only the node with the longer log can be elected, and only the other node can dial."""
    async with cluster(2, each=durable(tmp_path)) as (n1, n2):
        leader = await append([n1, n2], "both")
        other = n2 if leader is n1 else n1
        await other.shutdown()
        with pytest.raises(CommitUncertainError):
            await leader.append_command("one", timeout=0.05)
        await until(
            lambda: (
                raft_host_of(leader).raft is not None
                and core_of(leader).status().durable_index > leader.commit_index
            )
        )
        names = str(leader.node_id), str(other.node_id)
    async with node(size=2, node_id=names[0], persistence_dir=tmp_path / names[0]) as first:
        where: dict[str, Any] = {"advertise": unused_address(), "persistence_dir": tmp_path / names[1]}
        async with node(first, size=2, node_id=names[1], **where) as second:
            assert await leader_of([first, second]) is first
            await within(second.wait_ready())
            await append([first, second], "again")


async def test_asks_messages_and_lookups_reach_a_node_that_cannot_be_dialed() -> None:
    """PEER-13."""
    async with one_way() as (a, b):
        await b.spawn(Echo, name="echo")
        assert await a.ref("echo", node="b").ask(1) == 1
        assert await (await a.lookup("echo")).ask(2) == 2
        with pytest.raises(ActorNotFoundError, match="here or on b"):
            await a.lookup("nobody", timeout=0.05)


async def test_an_inflight_lookup_asks_a_new_node_that_cannot_be_dialed() -> None:
    """PEER-13."""
    async with client(node_id="a") as a:
        searching = asyncio.create_task(a.lookup("echo", timeout=None))
        async with client(a, node_id="b", advertise=unused_address()) as b:
            await b.spawn(Echo, name="echo")
            assert await (await within(searching)).ask(1) == 1


async def test_no_message_overtakes_another_when_the_node_can_be_dialed_after_all() -> None:
    """PEER-13, MSG-2: Frames stay on the connection that `b` dialed for as long as it is open."""
    port = free_port()
    async with client(node_id="a") as a, client(a, node_id="b", advertise=f"127.0.0.1:{port}") as b:
        await until(lambda: (NodeId("b"), "actor") in routes_of(a).reverse)
        keeper = await spawned(b, Keeper(), "keeper")

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                there, back = await asyncio.open_connection(*b.listen)
                await asyncio.gather(pipe(reader, back), pipe(there, writer))

        with StreamServer(forward, port):
            ref = a.ref("keeper", node="b")
            sent = 0
            while ("b", "actor") not in routes_of(a).dialed or sent < 100:
                await ref.send(sent)
                sent += 1
                await asyncio.sleep(0)
            for _ in range(100):
                await ref.send(sent)
                sent += 1
            assert await keeper.until(sent) == list(range(sent))
            assert routes_of(a).to(NodeId("b"), "actor", ANY_ROLE) is accepted(a, "b")
            await b.shutdown()


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)


@pytest.mark.real_time
@pytest.mark.extended
@pytest.mark.needs("loopback")
async def test_a_node_behind_a_dead_address_is_reached_by_its_own_connection() -> None:
    """PEER-13: After one second the inbound connection is used, although the dial is still in progress."""
    port = free_port()
    async with client(node_id="a") as a:
        with black_hole("127.0.0.1", port):
            async with peer_of(a, address=f"127.0.0.1:{port}") as peer:
                asking = asyncio.create_task(a.ref("x", node="peer").ask(1, timeout=None))
                asked = await peer.next()
                assert (asked.type, asked.name) == (p.ASK_REQ, "x")
                peer.say(p.ASK_RES, "", {"id": asked.payload["id"], "value": 5})
                assert await within(asking) == 5


@pytest.mark.real_time
@pytest.mark.extended
@pytest.mark.needs("loopback")
async def test_dial_back_timer_restarts_for_each_inbound_connection() -> None:
    """PEER-13: A node tries to dial a peer back for a limited time before it sends on the peer's own
    connection. That timer starts again when the peer reconnects.
    """
    port = free_port()
    async with client(node_id="a") as a:
        with black_hole("127.0.0.1", port):
            routes = routes_of(a)
            async with peer_of(a, address=f"127.0.0.1:{port}"):
                await until(lambda: routes.accepted)
                older = routes.dial_limits[NodeId("peer")]
            await until(lambda: not routes.accepted)
            async with peer_of(a, address=f"127.0.0.1:{port}"):
                await until(lambda: routes.accepted)
                assert older.cancelled()
                assert not routes.reverse
                await until(lambda: routes.reverse)


async def test_raft_switches_to_an_outbound_connection_once_the_peer_can_be_dialed() -> None:
    """PEER-13, LEADER-7: Raft moves to the new connection and restarts replication, while actor traffic stays
    on the old one.
    """
    async with node(size=2, node_id="a") as a, Listener() as listener:
        hello: dict[str, Any] = {"member": True, "expected_size": 2, "store_id": listener.store_id}
        routes = routes_of(a)
        peer = NodeId("peer")
        async with peer_of(a, boot_id=listener.boot_id, lane="all", address=unused_address(), **hello):
            await until(lambda: {(peer, "raft"), (peer, "actor")} <= set(routes.reverse))
            more = {"lane": "raft", "address": listener.address, **hello}
            async with peer_of(a, boot_id=listener.boot_id, **more):
                for _ in range(2):  # one for each lane
                    await listener.greeted(**hello)
                await until(lambda: {(peer, "raft"), (peer, "actor")} <= set(routes.dialed))
                assert routes.to(peer, "raft", ANY_ROLE) is routes.dialed[peer, "raft"]
                assert routes.to(peer, "actor", ANY_ROLE) is routes.reverse[peer, "actor"]


async def test_a_newer_connection_replaces_the_one_in_use() -> None:
    """PEER-13, PEER-7."""
    async with client(node_id="a") as a, peer_of(a, address=unused_address()) as older:
        await until(lambda: (NodeId("peer"), "actor") in routes_of(a).reverse)
        async with peer_of(a, boot_id=older.boot_id, address=unused_address()) as newer:
            await a.ref("x", node="peer").send(7)
            received = await newer.next()
            assert (received.type, received.name, received.payload) == (p.ACTOR_MSG, "x", 7)
        await until(lambda: not routes_of(a).reverse)


async def test_the_node_that_dialed_reads_while_its_own_frames_wait() -> None:
    """PEER-13, MSG-10: Only the accepting node may stop reading, so two nodes never wait for each other."""
    async with client(node_id="a") as a, Listener() as listener:
        keeper = await spawned(a, Keeper(), "keeper")
        async with peer_of(a, "peer", boot_id=listener.boot_id, address=listener.address):
            peer = await listener.greeted()
            peer.stop_reading()
            sending = asyncio.create_task(a.ref("x", node="peer").send(bytes(15 << 20)))
            await until(lambda: dialled(a, "peer").out.is_paused)
            peer.say(p.ACTOR_MSG, "keeper", 7)
            assert await keeper.until(1) == [7]
            peer.resume_reading()
            await within(sending)


async def test_a_connection_of_lane_all_carries_both_kinds_of_requests() -> None:
    """PEER-13, PEER-7: A minimal implementation dials only one connection for both Raft and actor traffic."""
    hello: dict[str, Any] = {"lane": "all", "member": True, "expected_size": 2, "address": unused_address()}
    async with node(size=2, node_id="a") as a, peer_of(a, **hello) as peer:
        request = (await peer.next_of(p.PRE_VOTE_REQUEST)).payload
        peer.send(frame(p.PRE_VOTE_RESPONSE, "peer", grant_pre_vote(request)))
        await peer.next_of(p.VOTE_REQUEST)
        await a.ref("x", node="peer").send(7)
        assert (await peer.next_of(p.ACTOR_MSG)).payload == 7


def grant_pre_vote(request: dict[str, int]) -> dict[str, object]:
    """Return the payload of a response that grants the pre-vote request."""
    fields = {"term": request["term"], "request_term": request["term"], "seq": request["seq"]}
    return {**fields, "vote_granted": True}

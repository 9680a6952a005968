"""Refs to actors on other nodes, including refs that were passed in messages."""

import asyncio
from pathlib import Path
from typing import Any, cast

import pytest

from casty import (
    Actor,
    ActorNotFoundError,
    ActorRef,
    ActorSystem,
    Context,
    DistributedActorSystem,
    NodeUnreachableError,
    SerializationError,
    UnusableStorageError,
)
from casty.base import _protocol as p
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.cluster.actors import Add, Counter, Echo, Host, Introduce, Keeper, Total, spawned
from tests.cluster.harness import client, free_port, meshed, node, pair, until, within
from tests.network.inside import node_of
from tests.support.peers import Listener, dialling, peer_of


async def test_a_remote_ref_is_used_like_a_local_one() -> None:
    """VALUE-1, MSG-3: A remote ref sends, asks, prints and compares exactly like a local ref to the
    same actor.
    """
    async with pair() as (a, b):
        local = await a.spawn(Counter, name="counter")
        remote = await b.lookup("counter", Counter)
        await remote.send(Add(2))
        await local.send(Add(3))
        assert await remote.ask(Total()) == await local.ask(Total()) == 5
        assert (remote.name, remote.node_id, remote.address) == ("counter", "a", "counter")
        assert (str(remote), repr(remote)) == (str(local), repr(local))
        assert remote == local
        assert hash(remote) == hash(local)
        assert remote != await b.spawn(Counter, name="counter")


async def test_stop_accepts_any_ref_to_an_actor_of_its_own_node() -> None:
    """[ACTOR-22] A ref that is made or received while its actor is not running is a `RemoteRef`."""
    async with pair() as (a, b):
        early = a.ref("counter", node="a")
        await a.stop(early)
        await a.spawn(Counter, name="counter")
        other = await b.spawn(Counter, name="counter")
        with pytest.raises(ValueError, match="does not belong to this system"):
            await b.stop(early)
        await a.stop(early)
        with pytest.raises(ActorNotFoundError):
            await early.ask(Total())
        assert await other.ask(Total()) == 0


async def test_refs_to_the_receiving_node_become_local() -> None:
    """VALUE-5: A ref that returns to its actor's node, in a message or a reply, becomes the local ref again."""
    async with pair() as (a, b):
        await a.spawn(Host, name="host")
        keeper = Keeper()
        mine = await b.spawn(lambda: keeper)
        host = await b.lookup("host")
        back = await host.ask(Introduce(mine))
        assert await keeper.until(1) == ["hello"]
        assert back is mine
        worker = cast("ActorRef[Any]", await host.ask("spawn"))
        assert (worker.node_id, worker.name) == ("a", None)
        await worker.send(Add(3))
        assert await worker.ask(Total()) == 3
        assert await host.ask("self") == host


async def test_ref_passed_to_a_third_node_reaches_its_actor() -> None:
    """VALUE-5."""
    async with pair() as (a, b), client(a, node_id="c") as c:
        await meshed(a, b, c)
        keeper = await spawned(a, Keeper(), "keeper")
        await b.spawn(Host, name="host")
        await (await c.lookup("host")).ask(Introduce(await c.lookup("keeper")))
        assert await keeper.until(1) == ["hello"]


async def test_a_ref_survives_the_restart_of_its_node_and_of_its_actor() -> None:
    """[ACTOR-33]: A ref holds a node id and a name rather than a connection, so it stays valid
    after restarts.
    """
    async with client(node_id="b") as b:
        port = 0
        ref = b.ref("counter", node="a")
        for _ in range(2):
            async with client(b, node_id="a", port=port) as a:
                port = a.listen.port
                counter = await a.spawn(Counter, name="counter")
                await meshed(a, b)
                await ref.send(Add(1))
                assert await ref.ask(Total()) == 1
                await a.stop(counter)
                with pytest.raises(ActorNotFoundError):
                    await ref.ask(Total())
                await a.spawn(Counter, name="counter")
                assert await ref.ask(Total()) == 0
            await until(lambda: not b.peers)


class Answering(Actor[ActorRef[Any]]):
    """An actor that sends a message and an ask to the ref it receives, and replies with the ask's result."""

    async def receive(self, msg: ActorRef[Any], ctx: Context[ActorRef[Any]]) -> None:
        await msg.send("a message")
        ctx.reply(await msg.ask("an ask", timeout=None))


async def test_a_node_that_has_just_connected_is_answered_through_its_ref() -> None:
    """[ACTOR-136] A new node can name an actor on its seed, and be answered before the seed has dialed back.

    After a restart at the same address, the seed's earlier attempts to dial that node have failed.
    """
    port = free_port()
    async with client(node_id="a") as a:
        await a.spawn(Answering, name="answering")

        async def run_caller() -> None:
            async with client(a, node_id="b", port=port) as b:
                keeper = Keeper()
                me = await b.spawn(lambda: keeper)
                assert await b.ref("answering", node="a").ask(me) is None
                assert keeper.kept == ["a message", "an ask"]

        for _ in range(3):
            await run_caller()
            await asyncio.sleep(1)


async def test_a_send_waits_for_the_route_to_a_connected_node_that_cannot_be_dialed() -> None:
    """[ACTOR-136], PEER-13: One dial has failed and the next hangs when the peer connects by itself."""
    async with dialling() as (a, dialed, listener):
        dialed.close()
        (await listener.next()).close()
        await listener.next()  # this dial gets no hello
        async with peer_of(a, address=listener.address) as peer:
            await a.ref("x", node="peer").send(1)
            assert (await peer.next_of(p.ACTOR_MSG)).payload == 1


async def test_an_ask_waits_for_its_own_node_to_finish_starting() -> None:
    """[ACTOR-136] An actor that was spawned before the start can run while the node opens its storage."""
    async with client(node_id="a") as a:
        await a.spawn(Echo, name="echo")
        b = client(a, node_id="b")
        echo = b.ref("echo", node="a")
        with pytest.raises(NodeUnreachableError, match="this node has not started yet"):
            await echo.ask("too early")
        asking = asyncio.create_task(echo.ask("hello"))
        async with b:
            assert await asking == "hello"


async def test_a_send_to_a_stopped_or_unknown_node_is_a_dead_letter_at_once() -> None:
    """[ACTOR-136]"""
    loop = asyncio.get_running_loop()
    async with client(node_id="seed") as seed, client(seed, node_id="a") as a:
        async with client(seed, node_id="stopped") as stopped:
            await meshed(a, stopped)
        await asyncio.sleep(0.01)
        began_at = loop.time()
        for node_id in ("stopped", "unknown"):
            await a.ref("anyone", node=node_id).send("hello")
        assert loop.time() == began_at
        assert a.dead_letter_count == 2


async def test_a_frozen_member_does_not_delay_a_new_nodes_calls_to_other_members(cluster: Cluster) -> None:
    """[ACTOR-136] The new node's first attempt to dial the frozen seed takes seconds."""

    async def ask_first_member(system: DistributedActorSystem) -> object:
        return await system.ref("echo", node="n1").ask("hello", timeout=0.1)

    await cluster.start(3, lambda system: system.spawn(Echo, name="echo"))
    cluster.pause("n3")
    assert await cluster.run_on(await cluster.add_node(), ask_first_member) == "hello"


async def test_senders_wait_a_limited_time_for_a_node_that_cannot_be_dialed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If dialing a connected peer hangs, sends to it soon become dead letters and asks fail."""
    letters: list[DeadLetter] = []
    async with client(node_id="a", on_dead_letter=letters.append) as a:
        refusing = f"127.0.0.1:{free_port()}"
        async with peer_of(a, address=refusing) as peer:  # the incoming connection is used (PEER-13)
            await within(a.ref("x", node="peer").send("refused"))
            assert (await peer.next()).payload == "refused"
        # Give up before the dial does. A failed dial would fall back to the incoming connection.
        monkeypatch.setattr("casty.remote.messaging.REACH_SECONDS", 0.05)
        async with Listener() as silent, peer_of(a, "silent", address=silent.address):
            await silent.next()
            await within(a.ref("x", node="silent").send("unheard"))
            with pytest.raises(NodeUnreachableError, match="not connected"):
                await within(a.ref("x", node="silent").ask("unheard", timeout=None))
    assert [letter.message for letter in letters] == ["unheard"]


async def test_a_ref_to_an_actor_without_a_name_reaches_no_other_after_a_restart() -> None:
    """[ACTOR-31] The address of an unnamed actor is never reused, so no other actor receives its messages."""
    async with client(node_id="b") as b:
        async with client(b, node_id="a") as a:
            port = a.listen.port
            address = (await a.spawn(Counter)).address
            await meshed(a, b)
            ref = b.ref(address, node="a")
            assert await ref.ask(Total()) == 0
        async with client(b, node_id="a", port=port) as a:
            await a.spawn(Counter)
            await meshed(a, b)
            with pytest.raises(ActorNotFoundError):
                await ref.ask(Total())


async def test_a_ref_to_this_node_finds_an_actor_spawned_later() -> None:
    """VALUE-5: A ref to the local node needs no connection, and resolves its name on each use."""
    letters: list[DeadLetter] = []
    async with client(node_id="a", on_dead_letter=letters.append) as a:
        ref = a.ref("late", node="a")
        await ref.send(Add(1))
        with pytest.raises(ActorNotFoundError, match="no actor late on node a, the local node"):
            await ref.ask(Total())
        await a.spawn(Counter, name="late")
        await ref.send(Add(2))
        assert await ref.ask(Total()) == 2
        assert [letter.message for letter in letters] == [Add(1)]


async def test_a_ref_of_a_system_without_a_cluster_cannot_be_sent() -> None:
    """VALUE-1: A ref from a local `ActorSystem` cannot be serialized, because other nodes could not use it."""
    async with pair() as (a, b), ActorSystem() as alone:
        await a.spawn(Echo, name="echo")
        ref = await b.lookup("echo")
        await ref.ask(ref)  # the codec has now cached how to encode refs
        with pytest.raises(SerializationError, match="system without a cluster"):
            await ref.ask([await alone.spawn(Echo)])


def test_refs_to_one_name_on_very_many_nodes_can_be_in_one_set() -> None:
    """ACTOR-33, VALUE-1: The refs have different hashes, so the decoder does not suspect a collision attack."""
    here = client(node_id="here")
    refs = {here.ref("counter", node=f"n{number}") for number in range(200)}
    assert len(set(map(hash, refs))) == 200
    assert node_of(here).wire.values.decode(node_of(here).wire.values.encode(refs)) == refs


class Forwarder(Actor[int]):
    async def receive(self, msg: int, ctx: Context[int]) -> None:
        ctx.reply(await ctx.system.ref("echo", Echo, node="b").ask(msg))


async def test_actor_creates_refs_through_its_context() -> None:
    """`ctx.system.ref` works on a cluster node. A local system explains why it cannot create the ref."""
    async with pair() as (a, b):
        await b.spawn(Echo, name="echo")
        forwarder = await a.spawn(Forwarder)
        assert await forwarder.ask(7) == 7
    async with ActorSystem() as local:
        with pytest.raises(RuntimeError, match="needs a cluster node"):
            local.ref("echo", Echo, node="b")


@pytest.mark.parametrize("iterations", [None, 0, 4])
@pytest.mark.parametrize("identity", ["ephemeral port", "fixed port", "new directory", "stored id"])
async def test_a_ref_from_before_the_start_keeps_its_hash(
    identity: str, iterations: int | None, tmp_path: Path
) -> None:
    """[ACTOR-33] The ref is first hashed before the node starts, or after some iterations of its startup."""
    port = free_port() if identity == "fixed port" else 0
    directory = tmp_path if identity in ("new directory", "stored id") else None
    if identity == "stored id":
        async with node(size=1, node_id="stored", persistence_dir=directory):
            pass
    a = node(size=1, port=port, persistence_dir=directory)
    early = await a.spawn(Echo, name="echo")
    serving = asyncio.create_task(a.serve())
    for _ in range(0 if iterations is None else iterations + 1):
        await asyncio.sleep(0)
    refs: set[ActorRef[Any]] = {early}
    await until(lambda: a.is_leader)
    async with client(a, size=1) as b:
        assert early in refs
        assert await b.lookup("echo") in refs
    assert a.node_id == {"fixed port": f"127.0.0.1:{port}", "stored id": "stored"}.get(identity, early.node_id)
    await a.shutdown()
    await serving


async def test_a_node_does_not_start_under_another_id_than_its_refs_have(tmp_path: Path) -> None:
    """[ACTOR-33] The data directory gets its owner only after the ref has been hashed."""
    late = node(size=1, persistence_dir=tmp_path)
    hash(await late.spawn(Echo))
    async with node(size=1, node_id="owner", persistence_dir=tmp_path):
        pass
    with pytest.raises(UnusableStorageError, match="owner"):
        await within(late.serve())


async def test_a_send_waits_once_for_a_node_whose_ref_arrived_before_it_connected() -> None:
    """[ACTOR-136] A ref to a node that never connects does not delay its senders again."""
    loop = asyncio.get_running_loop()
    async with pair() as (a, b):
        await b.spawn(Echo, name="echo")
        refs = [b.ref("keeper", node=name) for name in ("late", "gone")]
        late, gone = await a.ref("echo", node="b").ask(refs)
        sending = asyncio.create_task(late.send("first"))
        await asyncio.sleep(1)
        assert not sending.done()
        async with peer_of(a, "late", address=f"127.0.0.1:{free_port()}") as peer:
            assert (await peer.next_of(p.ACTOR_MSG)).payload == "first"
        await asyncio.sleep(5)
        gone = await a.ref("echo", node="b").ask(gone)
        began = loop.time()
        await gone.send("lost")
        assert loop.time() - began < 0.1
        assert a.dead_letter_count == 1

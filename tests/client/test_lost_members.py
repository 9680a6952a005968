"""A light client outlives the members that have its leases and its messages."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from casty import Actor, Client, Context, LeaseLostError, SystemStoppedError
from casty.remote.lookup import Search
from casty.testing import Cluster
from casty.types import DeadLetter, Lease


async def test_a_lease_ends_with_its_cluster(cluster: Cluster) -> None:
    """A cluster without disks uses tokens again. The old holder must not renew or release the new lease."""
    await cluster.start(1, persistence_dir=None)
    leases: list[Lease] = []

    async def hold(client: Client) -> None:
        async with client.lease("job", duration=60) as lease:
            leases.append(lease)
            await asyncio.sleep(200)

    first = asyncio.create_task(hold(cluster.connect()))
    await asyncio.sleep(1)
    await cluster.restart("n1")
    second = asyncio.create_task(hold(cluster.connect()))
    await asyncio.sleep(100)
    assert leases[0].token == leases[1].token
    assert [lease.is_held for lease in leases] == [False, True]
    with pytest.raises(LeaseLostError, match="another cluster"):
        await first
    await second


async def test_a_message_is_uncertain_if_its_relay_shuts_down(cluster: Cluster) -> None:
    """The member has passed it on, and has got no answer."""
    received: list[str] = []

    class Inbox(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            received.append(msg)
            ctx.reply(None)

    await cluster.start(3, lambda system: system.spawn(Inbox, name=f"inbox-{system.node_id}"))
    dead: list[DeadLetter] = []
    leader, nodes = await cluster.leader(), cluster.computers
    hosts, other = dict(zip(nodes.names, nodes.hosts, strict=True)), "n2" if leader == "n1" else "n1"
    client = cluster.connect(on_dead_letter=dead.append)
    await client.wait_ready()
    await (ref := client.ref(f"inbox-{other}", Inbox)).ask("first")
    nodes.network.cut(hosts[other].address, hosts[leader].address)
    await ref.send("second")
    await asyncio.sleep(0.05)
    nodes.programs[hosts[leader]].leave()
    await asyncio.sleep(20)
    assert received == ["first", "second"]
    assert [(letter.message, letter.may_be_handled) for letter in dead] == [("second", True)]


async def test_a_lookup_that_ends_with_its_relay_leaves_no_error_to_the_loop() -> None:
    """A member that shuts down ends the search, and cancels the task that would take its error."""
    loop, reported = asyncio.get_running_loop(), list[object]()
    loop.set_exception_handler(lambda loop, error: reported.append(error))
    Search("inbox", loop.create_future()).fail(SystemStoppedError("this node has shut down"))
    assert reported == []


class Sink(Actor[object]):
    def __init__(self) -> None:
        self.got: list[object] = []

    async def receive(self, msg: object, ctx: Context[object]) -> None:
        self.got.append(msg)
        ctx.reply([ctx.self_ref, self.got])


async def test_an_ask_waits_for_the_successor_of_a_singleton(cluster: Cluster) -> None:
    """[ACTOR-65]"""
    await cluster.start(3, lambda system: system.singleton("sink", lambda lease: Sink(), duration=8))
    async with cluster.connect() as client:
        ref = client.ref("sink", Sink)
        first, _ = await ref.ask(1)
        await cluster.kill(first.node_id)
        await asyncio.sleep(1)
        second, got = await ref.ask(2, timeout=30)
        assert (second.node_id != first.node_id, got) == (True, [2])


async def test_two_refs_of_one_actor_keep_the_order_and_no_watch_stays(cluster: Cluster) -> None:
    """[ACTOR-65] CLIENT-5: only the ref without a node needs a lookup."""
    await cluster.start(3, lambda system: system.spawn(Sink, name=f"sink-{system.node_id}"))
    other = "n2" if await cluster.leader() == "n1" else "n1"
    async with cluster.connect() as client:
        by_name = client.ref(f"sink-{other}", Sink)
        by_node, _ = await by_name.ask(0)
        watch = asyncio.create_task(by_name.terminated())
        await asyncio.sleep(150)
        assert not watch.done()
        watch.cancel()
        await by_name.send(1)
        assert (await by_node.ask(2))[1] == [0, 1, 2]
        await asyncio.sleep(61)
        service: Any = cluster.systems[other]._registry.find("$actors")
        assert not service.actor.relays.open


async def test_messages_that_have_not_left_at_the_end_are_dead_letters(cluster: Cluster) -> None:
    """[ACTOR-67]"""
    await cluster.start(1)
    await cluster.kill("n1")
    async with cluster.connect() as client:
        for number in range(20):
            await client.ref("sink", Sink).send(number)
    assert client.dead_letter_count == 20

"""A light client outlives the members that have its leases and its messages."""

from __future__ import annotations

import asyncio

import pytest

from casty import Actor, Client, Context, DeadLetter, Lease, LeaseLostError, SystemStoppedError
from casty.cluster.remote.lookup import Search
from casty.testing import Cluster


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

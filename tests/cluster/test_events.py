"""`system.events()` reports changes of peers, members, leader and readiness."""

from __future__ import annotations

import asyncio

from casty import Actor, Context
from casty.cluster.events import View, changes
from casty.events import LeaderChanged, MembersChanged, NodeDown, NodeLeaving, NodeUp, ReadinessChanged
from tests.cluster.harness import client, cluster, leader_of, others, pair, within
from tests.support import until_it_waits


def test_difference_between_two_cluster_views_yields_ordered_events() -> None:
    """Lost nodes are reported before new ones, so that a subscriber never counts too many nodes."""
    two = MembersChanged(("a", "b"), ("c",))
    before = View(frozenset("ab"), frozenset("a"), "a", is_ready=True)
    now = View(frozenset("bc"), frozenset("b"), None, two)
    assert list(changes(before, now)) == [
        NodeDown("a"),
        NodeUp("c"),
        NodeLeaving("b"),
        two,
        LeaderChanged(None),
        ReadinessChanged(is_ready=False),
    ]
    assert list(changes(now, now)) == []


async def test_a_node_reports_its_view_and_then_each_change() -> None:
    """Members and non-member nodes both report events, and the iterator finishes when its node shuts down."""
    async with cluster() as nodes, client(nodes[0], node_id="c") as outside:
        leader = await leader_of(nodes)
        follower = others(nodes, leader)[0]
        seen: dict[str, set[object]] = {"member": set(), "client": set()}

        async def read(name: str) -> None:
            async for event in {"member": follower, "client": outside}[name].events():
                seen[name].add(event)

        reading = [asyncio.create_task(read(name)) for name in seen]

        async def until_seen(*events: object) -> None:
            while not all(events_of >= set(events) for events_of in seen.values()):
                await asyncio.sleep(0.002)

        last = next(each for each in nodes if each not in (leader, follower))
        await within(until_seen(LeaderChanged(leader.node_id), NodeUp(str(last.node_id))))
        assert MembersChanged(("n1", "n2", "n3")) in seen["member"]
        await last.shutdown()
        await within(until_seen(NodeDown(str(last.node_id))))
        await outside.shutdown()
        await within(reading[1])
    await within(reading[0])


async def test_node_announces_its_departure_before_its_actors_stop() -> None:
    """PEER-17."""
    started = asyncio.Event()
    finish = asyncio.Event()

    class Busy(Actor[str]):
        async def receive(self, msg: str, ctx: Context[str]) -> None:
            started.set()
            await finish.wait()
            ctx.reply("done")

    async with pair() as (a, b):
        await b.spawn(Busy, name="busy")
        answer = asyncio.create_task((await a.lookup("busy")).ask("work"))
        await within(started.wait())
        events = a.events()
        assert await within(anext(events)) == NodeUp("b")
        ending = asyncio.create_task(b.shutdown())
        assert await within(anext(events)) == NodeLeaving("b")
        assert not answer.done()
        finish.set()
        assert await within(answer) == "done"
        assert await within(anext(events)) == NodeDown("b")
        await ending


async def test_node_reports_its_readiness() -> None:
    """[ACTOR-38]: A node is ready once it has applied the commands committed earlier, and only with
    a leader.
    """
    async with cluster() as nodes:
        leader = await leader_of(nodes)
        follower, other = others(nodes, leader)
        apply = asyncio.Event()

        async def until(wanted: object, *, never: object = None) -> None:
            async for event in events:
                assert event != never
                if event == wanted:
                    return

        follower.set_apply_callback(lambda command: apply.wait())
        assert await leader.append_command(1)
        events = follower.events()
        await within(until(LeaderChanged(leader.node_id), never=ReadinessChanged(is_ready=True)))
        ready = await until_it_waits(until(ReadinessChanged(is_ready=True)))
        apply.set()
        await within(ready)
        await leader.shutdown()
        await other.shutdown()
        await within(until(ReadinessChanged(is_ready=False)))

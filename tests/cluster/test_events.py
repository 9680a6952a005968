"""`system.events()` reports changes of peers, members, leader and readiness."""

import asyncio
import logging
from contextlib import suppress

import pytest

from casty import Actor, Context, DistributedActorSystem
from casty.cluster.events import View, changes
from casty.events import LeaderChanged, MembersChanged, NodeDown, NodeLeaving, NodeUp, ReadinessChanged
from casty.testing import Cluster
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
        async with client(b, node_id="late") as late:  # it connects after the announcement
            events_of_late = late.events()
            while await within(anext(events_of_late)) != NodeLeaving("b"):
                pass
        assert not answer.done()
        finish.set()
        assert await within(answer) == "done"
        while await within(anext(events)) != NodeDown("b"):
            pass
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


async def readiness_of(system: DistributedActorSystem) -> dict[str, bool]:
    """Return whether a node is ready according to each of the ways to ask, after watching it for a while."""
    answers = {"events": False, "wait_ready": False}

    async def follow_events() -> None:
        async for event in system.events():
            if isinstance(event, ReadinessChanged):
                answers["events"] = event.is_ready

    following = asyncio.create_task(follow_events())
    with suppress(TimeoutError):
        await system.wait_ready(5)
        answers["wait_ready"] = True
    await asyncio.sleep(5)
    following.cancel()
    return answers | {"health": system.health().is_ready}


READY = {"events": True, "wait_ready": True, "health": True}
NOT_READY = dict.fromkeys(READY, False)


@pytest.mark.extended
@pytest.mark.parametrize("role", ["follower", "leader", "stopped"])
async def test_removed_member_is_not_ready_until_it_is_added_again(
    cluster: Cluster, caplog: pytest.LogCaptureFixture, role: str
) -> None:
    """[ACTOR-38] A removed member logs a warning and is not ready, even after a restart.

    It becomes ready again as a learner, and stays so as a voter.
    """
    after_start: list[asyncio.Task[dict[str, bool]]] = []

    async def watch_from_start(system: DistributedActorSystem) -> dict[str, bool]:
        while system.health().reason == "it has not started yet":
            await asyncio.sleep(0.001)
        return await readiness_of(system)

    def setup(system: DistributedActorSystem) -> None:
        after_start.append(asyncio.create_task(watch_from_start(system)))

    operator = await cluster.start(3)
    leader = await cluster.leader()
    node = leader if role == "leader" else next(name for name in ("n1", "n2") if name != leader)
    assert await cluster.run_on(node, readiness_of) == READY
    if role == "stopped":
        await cluster.stop(node)
    await operator.change_members(remove=[node])
    if role != "stopped":
        while cluster.systems[node].is_leader:
            await asyncio.sleep(0.001)
        assert await cluster.run_on(node, readiness_of) == NOT_READY
        await cluster.stop(node)

    # `restart` waits for the node to become ready, so it finishes only when the node has been added.
    restarting = asyncio.create_task(cluster.restart(node, setup))
    await asyncio.sleep(15)
    assert after_start[0].result() == NOT_READY
    removals = [record for record in caplog.records if "This node was removed" in record.getMessage()]
    assert {record.levelno for record in removals} == {logging.WARNING}

    await operator.change_members(learners=[node])
    await restarting
    assert await cluster.run_on(node, readiness_of) == READY
    await operator.change_members(add=[node])
    assert await cluster.run_on(node, readiness_of) == READY

"""Groups whose members live on several nodes."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any, ClassVar, cast

import pytest

from casty import Actor, ActorFailedError, ActorRef, Context, DistributedActorSystem
from casty.network.roles import ANY_ROLE
from casty.remote.service import ActorService
from casty.remote.watches import ACTOR
from casty.testing import Probe
from tests.cluster.harness import client, dialled, pair, until, within
from tests.network.inside import identity_of, node_of, routes_of
from tests.remote.inside import messaging_of, remote_groups_of
from tests.support import logged, until_it_waits


class Member(Actor[str]):
    """An actor that joins the group "members", and replies with its node id."""

    async def on_start(self) -> None:
        self.context.system.group("members", Member).join(self.context.self_ref)

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        if msg == "stop":
            ctx.stop()
        ctx.reply(ctx.system.node_id)


def names(system: DistributedActorSystem) -> list[str]:
    return [str(ref) for ref in system.group("members").refs]


async def test_every_node_sees_the_group_members_of_all_nodes() -> None:
    """GROUP-1: A node also sees actors that joined before it connected, or before it first used the group."""
    async with client(node_id="a") as a:
        await a.spawn(Member, name="m")
        b = client(a, node_id="b")
        await b.spawn(Member, name="m")
        async with b:
            both = await within(a.group("members").wait(2))
            assert list(map(str, both)) == ["m on node a", "m on node b"]
            assert await within(b.group("members").wait(2)) == both
            assert {await a.group("members").next().ask("where") for _ in range(2)} == {"a", "b"}
            for key in range(20):
                assert a.group("members").by_key(key) == b.group("members").by_key(key)
            await b.spawn(Member)
            await within(a.group("members").wait(3))
            await both[1].send("stop")
            await until(lambda: names(a)[1:] != ["m on node b"] and len(names(a)) == 2)


async def test_the_members_of_a_lost_node_leave_and_come_back() -> None:
    """GROUP-1: A node's actors leave the group when its connection is lost, and rejoin when it reconnects."""
    async with pair() as (a, b):
        await b.spawn(Member, name="m")
        await within(a.group("members").wait())
        routes_of(b).to_all("actor", ANY_ROLE)[0].close()
        dialled(a, "b").abort()
        await until(lambda: not names(a))
        await until(lambda: names(a) == ["m on node b"])


async def test_actors_leave_their_groups_when_their_node_shuts_down() -> None:
    """GROUP-1: A node's actors leave the group as soon as shutdown begins, while they are still
    finishing work.
    """
    async with pair() as (a, b):
        busy = asyncio.Event()

        class Busy(Member):
            async def receive(self, msg: str, ctx: Context[str]) -> None:
                await busy.wait()
                ctx.reply("done")

        await b.spawn(Busy, name="m")
        (member,) = await within(a.group("members").wait())
        answer = await until_it_waits(member.ask("work"))
        await until(lambda: node_of(b).registry.find("m") is not None)
        ending = asyncio.create_task(b.shutdown())
        await until(lambda: not names(a))
        assert not answer.done()
        busy.set()
        assert await within(answer) == "done"
        await ending


async def test_shutdown_of_a_node_with_group_members_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    """GROUP-1: Neither node logs a warning when a node with group members shuts down."""
    async with pair() as (a, b):
        await b.spawn(Member)
        await within(a.group("members").wait())
        await b.shutdown()
        await until(lambda: not names(a))
    assert logged(caplog) == []


async def test_no_ask_fails_when_a_node_shuts_down() -> None:
    """[ACTOR-55]: Group members answer every ask that was sent before the callers learned of the shutdown."""
    async with client(node_id="a") as a, client(a, node_id="b") as b, client(a, node_id="c") as c:
        for each in (b, c):
            await each.spawn(Member)
        members = a.group("members", Member)
        await within(members.wait(2))
        answers: Counter[str] = Counter()

        async def work() -> None:
            while answers["c"] < 2000:
                answers[await members.next().ask("where")] += 1

        working = asyncio.gather(*(work() for _ in range(20)))
        await until(lambda: answers["b"] > 100)
        await b.shutdown()
        count = answers["b"]
        await within(working)
        assert answers["b"] == count


async def test_a_node_without_groups_has_no_members(caplog: pytest.LogCaptureFixture) -> None:
    """GROUP-1: A peer that does not implement groups, or sends invalid responses, contributes no members."""

    class Wrong(Actor[dict[str, Any]]):
        answer: ClassVar[Any] = None

        async def receive(self, msg: dict[str, Any], ctx: Context[dict[str, Any]]) -> None:
            ctx.reply(self.answer)

    async with pair() as (a, b):
        service = node_of(b).registry.find(ACTOR)
        assert service is not None
        await b.stop(service.ref)
        group = a.group("members")
        assert not group.refs
        await until(lambda: not remote_groups_of(a).followed)
        await b.spawn(Wrong, name=ACTOR)
        for answer in ([1, ["", 5]], [1, ["m"] * 20_000], "members", [1], [0, []]):
            Wrong.answer = answer
            a.group(f"other {answer!r:.20}")
            await until(lambda: not remote_groups_of(a).followed)
    assert all("the members of group" in line for line in logged(caplog))
    assert logged(caplog)


async def test_open_asks_of_lost_nodes_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """GROUP-1: Pending group requests are limited, and those of lost nodes are freed, so memory
    stays bounded.
    """
    monkeypatch.setattr("casty.remote.service.OPEN_MAX", 100)
    async with client(node_id="a") as a:
        service = node_of(a).registry.find(ACTOR)
        assert service is not None
        actors = cast("ActorService", service.actor)

        async def ask(b: DistributedActorSystem, count: int) -> None:
            there: ActorRef[Any] = b.ref(ACTOR, node="a")
            for number in range(count):
                request = {"op": "group", "group": f"g{number}", "known": 0, "node": b.node_id}
                asking = asyncio.create_task(there.ask(request, timeout=None))
                asking.add_done_callback(lambda done: done.exception())
            await until(lambda: len(actors.groups.open) >= min(100, count))

        for number in range(4):
            async with client(a, node_id=f"b{number}") as b:
                await until(lambda: messaging_of(b).reaches(identity_of(a).node_id, ANY_ROLE))
                await ask(b, 90)
        async with client(a, node_id="b") as b:
            await until(lambda: messaging_of(b).reaches(identity_of(a).node_id, ANY_ROLE))
            await ask(b, 110)
            request = {"op": "group", "group": "one more", "known": 0, "node": "b"}
            with pytest.raises(
                ActorFailedError, match="100 requests to \\$actors are already pending on node a"
            ):
                await b.ref(ACTOR, node="a").ask(request)
            await a.spawn(Member, name="member")
            member = b.ref("member", node="a")  # the other ops have limits of their own
            ended = await until_it_waits(member.terminated())
            await member.send("stop")
            assert (await within(ended)).reason == "stopped"


async def test_an_unknown_op_fails_and_names_the_known_ones() -> None:
    """The `$actors` service rejects an operation that it does not support, and lists those that it does."""
    async with pair() as (a, _):
        with pytest.raises(ActorFailedError, match=r"\$actors accepts only 'watch', 'group' and"):
            await a.ref(ACTOR, node="b").ask({"op": "spawn"})


async def test_remote_actor_is_added_to_a_group_on_its_own_node() -> None:
    """[ACTOR-55]."""
    async with pair() as (a, b):
        await b.spawn(Probe[str], name="probe")
        with pytest.raises(ValueError, match="probe on node b> does not belong to this system"):
            a.group("members").join(await a.lookup("probe"))


async def test_groups_without_members_are_freed_on_both_nodes(virtual_time: None) -> None:
    """[ACTOR-55], GROUP-1: An unused group's tasks and requests are freed, and using it again finds its
    members.
    """
    async with pair() as (a, b):
        tasks = len(asyncio.all_tasks())
        for number in range(50):
            ref = await a.spawn(Probe[str])
            a.group(f"room/{number}").join(ref)
            await within(b.group(f"room/{number}").wait())
            await a.stop(ref)
        a.group("members")
        await asyncio.sleep(125)
        assert len(asyncio.all_tasks()) <= tasks
        for each in (a, b):
            assert not node_of(each).registry.groups.found
            assert not messaging_of(each).asks.waiting
        await b.spawn(Member)
        await within(a.group("members").wait())


@pytest.mark.parametrize("reason", ["the object", "a member", "uses"])
async def test_a_group_that_is_needed_is_kept(reason: str, virtual_time: None) -> None:
    """[ACTOR-55]: A group that is referenced, has a member or is in use keeps tracking new members."""
    async with pair() as (a, b):
        kept = [a.group("members")][: reason == "the object"]
        before = [await b.spawn(Member)] if reason == "a member" else []
        for _ in range(10):
            await asyncio.sleep(55)
            if reason == "uses":
                a.group("members")
        new = await b.spawn(Member)
        await asyncio.sleep(1)
        assert set(a.group("members").refs) == {*before, new}
        assert all(group is a.group("members") for group in kept)

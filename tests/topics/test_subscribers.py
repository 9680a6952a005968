"""What loops and actors receive, in a local system, within one node, and from another node."""

import asyncio
import contextvars
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

import casty
from casty import Actor, ActorSystem, Gap, Mailbox, OverloadedError, Presence, SystemStoppedError
from casty.testing import expect_failure
from casty.topics import hub
from tests.cluster.harness import client, pair
from tests.support import until_it_waits
from tests.topics.support import (
    SLOW,
    UNREADABLE,
    Headline,
    NewsReader,
    gap_counts,
    headlines,
    news,
    publish,
    rest,
    spawn_reader,
)


@dataclass(frozen=True)
class Retraction:
    number: int


@asynccontextmanager
async def local_system():
    async with ActorSystem() as system:
        yield system, system


@asynccontextmanager
async def one_node():
    async with client() as system:
        yield system, system


everywhere = pytest.mark.parametrize("systems", [local_system, one_node, pair])
on_both_kinds = pytest.mark.parametrize("systems", [local_system, one_node])


@on_both_kinds
async def test_subscribers_that_arrive_together_share_one_set_of_names(systems):
    """[ACTOR-145] With a set for each, the memory would grow with the square of their number."""
    names = [f"user {number}" for number in range(50)]
    async with systems() as (system, _), AsyncExitStack() as stack:
        await stack.enter_async_context(news(system).subscribe())
        arrivals = (stack.enter_async_context(news(system).subscribe(present_as=name)) for name in names)
        first, *others = [await anext(events) for events in await asyncio.gather(*arrivals)]
        assert first.names == set(names)
        assert all(each.names is first.names for each in others)


@on_both_kinds
async def test_the_first_presence_lacks_a_name_that_has_just_left(systems):
    """[ACTOR-145]"""
    async with systems() as (system, _), news(system).subscribe(present_as="ann"):
        async with news(system).subscribe(present_as="bob"):
            await asyncio.sleep(1)
        async with news(system).subscribe(present_as="ann") as events:
            assert (await anext(events)).names == {"ann"}


@everywhere
async def test_message_arrives_once_subscribe_has_returned_and_until_the_block_ends(systems):
    """[ACTOR-144]"""
    async with systems() as (here, there):
        for number in range(10):
            async with here.topic(f"topic {number}", Headline).subscribe() as events:
                await there.topic(f"topic {number}", Headline).publish(Headline(number))
                await there.topic("another", Headline).publish(Headline(-1))
                assert await rest(events) == headlines(number)
        await there.topic("topic 9", Headline).publish(Headline(10))
        assert await rest(events) == []


@everywhere
async def test_slow_loop_gets_its_backlog_and_a_gap_and_delays_nobody(systems):
    async with systems() as (here, there):
        async with news(here).subscribe(backlog=3) as slow, news(here).subscribe() as fast:
            async with asyncio.timeout(1):
                await publish(there, *range(100))
            assert await rest(fast) == headlines(*range(100))
            assert await rest(slow) == [*headlines(0, 1, 2), SLOW]
            await publish(there, 100)
            assert await rest(slow) == headlines(100)
        assert gap_counts(here) == {"slow": 1, "connection": 0, "unreadable": 0}


@everywhere
@pytest.mark.parametrize("size", [None, 1])
async def test_slow_actor_gets_its_backlog_and_a_gap_whatever_its_mailbox_holds(systems, size):
    class SmallNewsReader(NewsReader):
        mailbox = size and Mailbox(size)

    async with systems() as (here, there):
        reader = await spawn_reader(here, SmallNewsReader, backlog=3)
        reader.may_read.clear()
        await publish(there, 0)
        await asyncio.sleep(1)
        async with asyncio.timeout(1):
            await publish(there, *range(1, 100))
        await asyncio.sleep(1)
        reader.may_read.set()
        await asyncio.sleep(1)
        await publish(there, 100)
        await asyncio.sleep(1)
        assert reader.seen == [*headlines(0, 1, 2, 3), SLOW, Headline(100)]


@pytest.mark.extended
@everywhere
async def test_backlog_of_a_loop_or_an_actor_ends_at_64_mib(systems):
    body = bytes(8 << 20)
    async with systems() as (here, there), news(here).subscribe() as events:
        reader = await spawn_reader(here)
        reader.may_read.clear()
        await reader.context.self_ref.send("wait")
        await asyncio.sleep(1)
        await publish(there, *range(10), body=body)
        await asyncio.sleep(5)
        reader.may_read.set()
        for seen in (await rest(events), reader.seen[1:]):
            assert [getattr(each, "number", each) for each in seen] == [*range(8), SLOW]
        await publish(there, 10)
        assert await rest(events) == reader.seen[-1:] == headlines(10)


@everywhere
async def test_message_of_another_type_becomes_a_gap(systems):
    async with systems() as (here, there), news(here).subscribe() as events:
        for message in (Headline(1), Retraction(2), Headline(3)):
            await there.topic("news", Headline | Retraction).publish(message)
        assert await rest(events) == [Headline(1), UNREADABLE, Headline(3)]
        assert gap_counts(here) == {"slow": 0, "connection": 0, "unreadable": 1}


@everywhere
async def test_presence_comes_first_and_again_after_a_slow_gap(systems):
    """[ACTOR-145]"""
    async with systems() as (here, there), news(here).subscribe(present_as="ann", backlog=1) as events:
        async with news(there).subscribe(present_as="bob"), news(there).subscribe():
            await asyncio.sleep(1)
            both = frozenset({"ann", "bob"})
            assert await rest(events) == [Presence("news", frozenset({"ann"})), SLOW, Presence("news", both)]
            assert await news(here).present() == await news(there).present() == both
        assert await rest(events) == [Presence("news", frozenset({"ann"}))]


@on_both_kinds
async def test_subscription_ends_when_its_actor_restarts_unsubscribes_or_stops(systems):
    seen = []

    class ObedientNewsReader(NewsReader):
        supervision = casty.Restart()

        async def receive(self, msg, ctx):
            match msg:
                case Headline():
                    seen.append(msg.number)
                case "fail":
                    raise KeyError(msg)
                case "subscribe":
                    await self.on_start()
                case "unsubscribe":
                    self.topic.unsubscribe_actor(ctx)

    async with systems() as (system, _):
        reader = await system.spawn(lambda: ObedientNewsReader(present_as="reader"))
        with expect_failure(KeyError):
            for number, order in enumerate(["wait", "fail", "subscribe", "unsubscribe", "subscribe"]):
                await reader.send(order)
                await asyncio.sleep(1)
                await publish(system, number)
        await system.stop(reader)
        await publish(system, 5)
        assert seen == [0, 1, 2, 4]
        assert system.dead_letter_count == 0
        assert await news(system).present() == frozenset()


async def test_named_subscribers_that_leave_while_behind_get_their_gap():
    async with ActorSystem() as system:
        reader = await spawn_reader(system, backlog=1, present_as="ann")
        reader.may_read.clear()
        await publish(system, *range(5))
        reader.topic.unsubscribe_actor(reader.context)
        reader.may_read.set()
        await asyncio.sleep(1)
        assert reader.seen.count(SLOW) == 1

        async with news(system).subscribe(present_as="bob", backlog=2) as events:
            await publish(system, *range(5))
        assert await rest(events) == [Presence("news", frozenset({"bob"})), Headline(0), SLOW]


async def test_actor_that_subscribes_again_still_learns_of_what_it_has_missed():
    async with ActorSystem() as system:
        reader = await spawn_reader(system, backlog=1)
        reader.may_read.clear()
        await publish(system, *range(5))
        await reader.topic.subscribe_actor(reader.context)
        await publish(system, 5)
        reader.may_read.set()
        await asyncio.sleep(1)
        assert reader.seen[-2:] == [SLOW, Headline(5)]


async def test_distributed_actor_can_subscribe(cluster):
    class NewsRoom(NewsReader):
        def __init__(self, key, lease):
            super().__init__()

        async def receive(self, msg, ctx):
            if msg == "seen":
                ctx.reply(self.seen)
            else:
                self.seen.append(msg)

    system = await cluster.start(1, lambda node: node.distribute("room", NewsRoom))
    room = system.ref("room/1", NewsRoom)
    assert await room.ask("seen") == []
    await publish(system, 1)
    await asyncio.sleep(1)
    assert await room.ask("seen") == headlines(1)


async def test_actor_does_not_get_the_context_variables_of_the_publisher():
    variable = contextvars.ContextVar("variable", default="unset")

    class CuriousNewsReader(NewsReader):
        async def receive(self, msg, ctx):
            self.seen.append(variable.get())

    async with ActorSystem(context=[variable]) as system:
        reader = await spawn_reader(system, CuriousNewsReader)
        variable.set("the publisher's")
        await publish(system, 1)
        await asyncio.sleep(1)
        assert reader.seen == ["unset"]


@everywhere
async def test_reply_never_overtakes_the_messages_of_its_actor(systems):
    class Newsdesk(Actor[int]):
        async def receive(self, msg, ctx):
            await publish(ctx.system, msg, body=bytes(200_000))
            ctx.reply(None)

    async with systems() as (here, there), news(here).subscribe() as events:
        await there.spawn(Newsdesk, name="desk")
        desk = await here.lookup("desk", timeout=5)
        for number in range(3):
            await desk.ask(number)
            async with asyncio.timeout(0):  # this expires only if the iterator has to wait
                assert (await anext(events)).number == number


@pytest.mark.extended
async def test_many_subscribers_are_woken_over_several_iterations():
    woken = []

    async def read(topic):
        async with topic.subscribe() as events:
            woken.append([await anext(events), await anext(events)])

    async with ActorSystem() as system, asyncio.TaskGroup() as tasks:
        for _ in range(3000):
            tasks.create_task(read(news(system)))
        await asyncio.sleep(1)
        await publish(system, 1, 2)
        for _ in range(20):
            before = len(woken)
            await asyncio.sleep(0)
            assert len(woken) - before <= 1024
        assert woken == [headlines(1, 2)] * 3000


# ------------------------------------------------------------------------------------------------- shutdown


@everywhere
async def test_shutdown_delivers_the_last_messages_and_ends_the_iterators(systems):
    class PartingNewsReader(NewsReader):
        async def on_stop(self):
            await publish(self.context.system, 2)

    async with systems() as (here, there), news(here).subscribe() as events:
        reader = await spawn_reader(here, PartingNewsReader)
        await publish(there, 1)
        await asyncio.sleep(1)
        await here.shutdown()
        assert [event async for event in events] == headlines(1, 2)
        assert reader.seen == headlines(1)
        for call in (publish(here, 3), news(here).present(), news(here).subscribe().__aenter__()):
            with pytest.raises(SystemStoppedError):
                await call


@on_both_kinds
async def test_shutdown_wakes_a_waiting_reader(systems):
    async with systems() as (system, _), news(system).subscribe() as events:
        reading = await until_it_waits(anext(events, "ended"))
        await system.shutdown()
        assert await reading == "ended"


@on_both_kinds
async def test_actor_that_is_behind_stops_without_dead_letters(systems):
    async with systems() as (system, _):
        reader = await spawn_reader(system, backlog=2)
        reader.may_read.clear()
        await publish(system, *range(9))
        asyncio.get_running_loop().call_later(1, reader.may_read.set)
        await system.shutdown()
        assert reader.seen[:2] == headlines(0, 1)
        assert system.dead_letter_count == 0


@everywhere
@pytest.mark.parametrize("seconds", [0, 0.001, 0.003, 0.01, 1])
async def test_first_subscription_during_the_shutdown_ends_or_is_refused(systems, seconds):
    async with systems() as (system, _):
        await system.spawn(casty.testing.Probe)
        stopping = asyncio.create_task(system.shutdown())
        await asyncio.sleep(seconds)
        try:
            async with asyncio.timeout(30), news(system).subscribe() as events:
                assert [event async for event in events] == []
        except SystemStoppedError:
            pass
        await stopping


# -------------------------------------------------------------------------------------- limits and mistakes


@on_both_kinds
async def test_names_have_1_to_255_bytes(systems):
    """[TOPIC-3]"""
    longest = "é" * 127 + "e"
    async with systems() as (system, _):
        async with system.topic(longest, Headline).subscribe(present_as=longest) as events:
            assert await anext(events) == Presence(longest, frozenset({longest}))
        for name, error in (("", ValueError), ("é" * 128, ValueError), (7, TypeError)):
            with pytest.raises(error, match="a topic's name"):
                system.topic(name, Headline)
            with pytest.raises(error, match="present_as"):
                await news(system).subscribe(present_as=name).__aenter__()


@on_both_kinds
async def test_wrong_kind_backlog_or_message_is_refused(systems):
    async with systems() as (system, _):
        for kind in ("Headline", 7, Headline(1), [Headline]):
            with pytest.raises(TypeError, match="a topic's kind"):
                system.topic("news", kind)
        for kind in (object, Any, list[int], Headline | list[int]):
            await system.topic("lists", kind).publish([1])
        for backlog, error in ((0, ValueError), (1.5, TypeError), (None, TypeError)):
            with pytest.raises(error, match="backlog"):
                await news(system).subscribe(backlog=backlog).__aenter__()
        with pytest.raises(TypeError, match="'news' does not carry Retraction"):
            await news(system).publish(Retraction(1))


@on_both_kinds
async def test_system_has_a_limited_number_of_names(systems, monkeypatch):
    assert hub.NAMES_MAX == 200_000
    monkeypatch.setattr(hub, "NAMES_MAX", 2)
    async with systems() as (system, _), AsyncExitStack() as stack:
        await stack.enter_async_context(news(system).subscribe(present_as="ann"))
        async with news(system).subscribe():
            await stack.enter_async_context(news(system).subscribe(present_as="ann"))
            with pytest.raises(OverloadedError, match="already has 2 pairs"):
                await stack.enter_async_context(news(system).subscribe(present_as="bob"))
        await stack.enter_async_context(news(system).subscribe(present_as="bob"))


async def test_two_tasks_cannot_wait_for_one_subscription():
    async with ActorSystem() as system, news(system).subscribe() as events:
        reading = await until_it_waits(anext(events))
        with pytest.raises(RuntimeError, match="subscribe twice"):
            await anext(events)
        await publish(system, 1)
        assert await reading == Headline(1)


@pytest.mark.parametrize(
    ("accepted", "mailbox", "error", "text"),
    [
        (Gap | Presence, None, TypeError, "add Headline to"),
        (Headline | Presence, None, TypeError, "add Gap to"),
        (Headline | Gap, None, TypeError, "add Presence to"),
        (object, Mailbox(1, "refuse"), ValueError, "'refuse' would lose events"),
        (object, Mailbox(1, "drop_oldest"), ValueError, "'drop_oldest' would lose events"),
    ],
)
async def test_actor_that_would_lose_events_cannot_subscribe(accepted, mailbox, error, text):
    class UnfitNewsReader(Actor[accepted]):
        async def receive(self, msg, ctx):
            pass

    UnfitNewsReader.mailbox = mailbox
    actor = UnfitNewsReader()
    async with ActorSystem() as system:
        await system.spawn(lambda: actor)
        with pytest.raises(error, match=text):
            await news(system).subscribe_actor(actor.context, present_as="ann")
        assert await news(system).present() == frozenset()


async def test_only_a_running_actor_of_the_same_system_can_subscribe():
    async with ActorSystem() as system, ActorSystem() as other:
        context = (await spawn_reader(other)).context
        for wrong in (context, context.self_ref, None):
            with pytest.raises(TypeError, match="the context of an actor in the topic's system"):
                await news(system).subscribe_actor(wrong)
            with pytest.raises(TypeError, match="the context of an actor in the topic's system"):
                news(system).unsubscribe_actor(wrong)
        await other.stop(context.self_ref)
        with pytest.raises(casty.ActorStoppedError):
            await news(other).subscribe_actor(context, present_as="ghost")
        assert await news(other).present() == frozenset()

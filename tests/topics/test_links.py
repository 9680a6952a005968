"""Topics between nodes that join, stop, crash, freeze and lose their connections."""

import asyncio

import pytest

from casty import ActorNotFoundError, MessageTooLargeError, Presence, SerializationError
from casty.node.address import CLI_ADDRESS
from tests.cluster.harness import client, pair
from tests.topics.support import (
    LOST,
    Headline,
    NewsReader,
    gap_counts,
    headlines,
    news,
    publish,
    rest,
    spawn_reader,
)

pytestmark = pytest.mark.extended


async def start(cluster, count=2):
    """Start a member that uses no topics, and return the names of `count` other nodes."""
    await cluster.start(1)
    nodes = [await cluster.add_node() for _ in range(count)]
    await asyncio.sleep(2)
    return nodes


async def publish_on(cluster, node, *numbers, body=None):
    await cluster.run_on(node, lambda system: publish(system, *numbers, body=body))


async def test_nodes_without_topics_notice_nothing_and_cause_no_gap(cluster):
    """[TOPIC-1]: They answer the probe with ACTOR_NOT_FOUND, and get no stream."""
    user, other = await start(cluster)
    reader = await cluster.run_on(user, spawn_reader)
    await publish_on(cluster, user, 1)
    await cluster.stop(other)
    await asyncio.sleep(45)
    await cluster.kill(user)
    assert reader.seen == headlines(1)
    assert cluster.systems["n1"].dead_letter_count == 0


async def test_gap_follows_a_node_that_begins_to_publish_while_it_is_out_of_reach(cluster):
    """[ACTOR-144]: Its refusal of the probe holds only as long as the connection."""
    here, there = await start(cluster)
    reader = await cluster.run_on(here, spawn_reader)
    cluster.partition({here}, {there})
    await asyncio.sleep(8)
    await publish_on(cluster, there, 1)
    reader.seen.clear()
    await cluster.stop(there)
    cluster.heal()
    await asyncio.sleep(15)
    assert LOST in reader.seen


@pytest.mark.parametrize("advertise", [None, CLI_ADDRESS])
async def test_brief_node_or_command_causes_no_gap(advertise):
    async with client() as system, news(system).subscribe() as events:
        for _ in range(5):
            async with client(system, advertise=advertise) as brief:
                with pytest.raises(ActorNotFoundError):
                    await brief.ref("nobody", node=system.node_id).ask(1)
        assert await rest(events, 45) == []


async def test_topic_that_is_first_used_long_after_its_creation_has_no_gap(cluster):
    system = await cluster.start(1)
    await cluster.add_node()
    await asyncio.sleep(2)
    topic = news(system)
    await asyncio.sleep(15)
    async with topic.subscribe() as events:
        assert await rest(events, 15) == []


async def test_actor_can_subscribe_and_publish_before_its_node_starts(cluster):
    readers = []

    async def set_up(system):
        readers.append(await spawn_reader(system))
        await publish(system, 1)

    system = await cluster.start(1, set_up)
    await publish(system, 2)
    await asyncio.sleep(15)
    assert readers[0].seen == headlines(1, 2)


async def test_graceful_stop_and_restart_lose_nothing_and_cause_no_gap(cluster):
    here, there = await start(cluster)
    reader = await cluster.run_on(here, spawn_reader)
    await publish_on(cluster, there, *range(100))
    await cluster.stop(there)
    await asyncio.sleep(25)
    await cluster.restart(there)
    await publish_on(cluster, there, 100)
    await asyncio.sleep(15)
    assert reader.seen == headlines(*range(101))


async def test_member_that_returns_soon_causes_no_gap_on_a_node_that_started_meanwhile(cluster):
    await cluster.start(3)
    await cluster.stop("n3")
    reader = await cluster.run_on(await cluster.add_node(), spawn_reader)
    await asyncio.sleep(5)
    await cluster.restart("n3")
    await publish_on(cluster, "n3", 1)
    await asyncio.sleep(15)
    assert reader.seen == headlines(1)


async def test_name_stays_until_its_last_node_stops_or_crashes(cluster):
    """[ACTOR-145]"""
    system = await cluster.start(1)
    one, two, three = [await cluster.add_node() for _ in range(3)]

    def enter(node, name):
        return cluster.run_on(node, lambda there: spawn_reader(there, present_as=name))

    async with news(system).subscribe(present_as="me") as events:

        async def shown_after(step):
            await step
            return [sorted(each.names) for each in await rest(events) if isinstance(each, Presence)]

        assert await shown_after(asyncio.sleep(0)) == [["me"]]
        assert await shown_after(enter(one, "ann")) == [["ann", "me"]]
        assert await shown_after(enter(two, "ann")) == []
        assert await shown_after(enter(three, "bob")) == [["ann", "bob", "me"]]
        assert await shown_after(cluster.kill(one)) == []
        assert await shown_after(cluster.stop(two)) == [["bob", "me"]]
        assert await shown_after(cluster.kill(three)) == [["me"]]


async def test_nodes_that_cannot_connect_get_a_gap_every_10_seconds(cluster):
    """[TOPIC-2]: The gaps end once the nodes have connected."""
    here, there = await start(cluster)
    await cluster.stop(here)
    cluster.partition({here}, {there})
    await cluster.restart(here)
    reader = await cluster.run_on(here, spawn_reader)
    await publish_on(cluster, there, 1)
    await asyncio.sleep(23)
    assert reader.seen == [LOST, LOST]
    assert gap_counts(cluster.systems[here]) == {"slow": 0, "connection": 2, "unreadable": 0}
    cluster.heal()
    await asyncio.sleep(20)
    reader.seen.clear()
    await publish_on(cluster, there, 2)
    await asyncio.sleep(25)
    assert reader.seen == headlines(2)


@pytest.mark.parametrize("was_connected", [True, False])
@pytest.mark.parametrize("uses_topics_again", [True, False])
async def test_gap_follows_the_messages_of_an_unreachable_process_that_is_replaced(
    cluster, was_connected, uses_topics_again
):
    """[TOPIC-2]: The new process cannot say what the old one has published."""
    here, there = await start(cluster)
    if was_connected:
        await publish_on(cluster, there, 0)
    else:
        await cluster.stop(here)
        cluster.partition({here}, {there})
        await cluster.restart(here)
    reader = await cluster.run_on(here, spawn_reader)
    cluster.partition({here}, {there})
    await asyncio.sleep(7 if was_connected else 13)
    reader.seen.clear()
    await publish_on(cluster, there, 1)
    await cluster.kill(there)
    cluster.heal()
    await cluster.restart(there)
    if uses_topics_again:
        await cluster.run_on(there, lambda system: news(system).present())
    await asyncio.sleep(25)
    assert reader.seen == [LOST]


@pytest.mark.parametrize("seconds_down", [0.1, 1.5, 2.2])
async def test_gap_follows_a_publisher_that_restarts_before_it_has_dialed_the_subscriber(cluster, seconds_down):
    """[TOPIC-2]: In a rolling deploy, a node may stop before its next dial to a restarted one is due."""
    here, there = await start(cluster)
    await publish_on(cluster, there, 0)
    await cluster.stop(here)
    await asyncio.sleep(seconds_down)
    reader = NewsReader()
    await cluster.restart(here, lambda system: system.spawn(lambda: reader))
    await asyncio.sleep(0.05)
    await publish_on(cluster, there, 1)
    await cluster.restart(there)
    await cluster.run_on(there, lambda system: news(system).present())
    await asyncio.sleep(25)
    assert reader.seen in ([LOST], [LOST, Headline(1)])


@pytest.mark.parametrize("seconds_down", [0.1, 1.5, 2.2])
async def test_no_gap_follows_a_publisher_that_stopped_before_the_subscription_began(cluster, seconds_down):
    """[TOPIC-2]: It has not dialed the subscriber's node either, but nobody there could miss a message."""
    here, there = await start(cluster)
    await publish_on(cluster, there, 0)
    await cluster.stop(here)
    await asyncio.sleep(seconds_down)
    await cluster.restart(here)
    subscribing = asyncio.create_task(cluster.run_on(here, spawn_reader))  # it waits for the link
    await asyncio.sleep(0.05)
    await cluster.restart(there)
    reader = await subscribing
    await publish_on(cluster, there, 1)
    await asyncio.sleep(25)
    assert reader.seen == [Headline(1)]


async def test_subscribe_does_not_wait_long_for_a_frozen_peer_and_a_gap_follows(cluster):
    """[TOPIC-2]"""
    here, there = await start(cluster)
    await publish_on(cluster, here, 0)
    await publish_on(cluster, there, 0)
    cluster.pause(there)
    async with asyncio.timeout(3.1):
        reader = await cluster.run_on(here, spawn_reader)
    cluster.resume(there)
    await asyncio.sleep(1)
    await publish_on(cluster, there, 1)
    await asyncio.sleep(15)
    assert reader.seen == [LOST, Headline(1)]


async def test_message_that_cannot_be_sent_reaches_nobody():
    async with (
        pair(max_frame_size=1 << 16) as (here, there),
        news(here).subscribe() as near,
        news(there).subscribe() as far,
    ):
        with pytest.raises(SerializationError):
            await publish(here, 1, body=lambda: None)
        with pytest.raises(MessageTooLargeError):
            await publish(here, 2, body=bytes(1 << 16))
        await publish(here, 3)
        assert await rest(near) == await rest(far) == headlines(3)


def hosts_of(cluster, *nodes):
    return [str(cluster.systems[node].listen).rpartition(":")[0] for node in nodes]


@pytest.mark.parametrize("end", ["stop", "kill"])
async def test_a_graceful_stop_does_not_hide_the_messages_of_the_next_process(cluster, end):
    """[ACTOR-144]: That process is dialed, but ends before its own dial succeeds."""
    here, there = await start(cluster)
    here_host, there_host = hosts_of(cluster, here, there)
    network = cluster.computers.network
    reader = await cluster.run_on(here, spawn_reader)
    await publish_on(cluster, there, 0)
    await cluster.stop(there)
    network.wall(there_host, here_host, refuses=False)
    network.wall(here_host, there_host, refuses=True)
    await cluster.restart(there)
    await publish_on(cluster, there, 1)
    network.remove_walls()
    network.wall(there_host, here_host, refuses=False)
    while there not in cluster.systems[here].peers:
        await asyncio.sleep(0.02)
    await asyncio.sleep(0.2)
    await getattr(cluster, end)(there)
    network.remove_walls()
    await cluster.restart(there)
    await publish_on(cluster, there, 2)
    await asyncio.sleep(40)
    assert reader.seen[:2] == [Headline(0), LOST]


async def test_gap_follows_a_publisher_that_is_first_reached_while_it_stops(cluster):
    """[TOPIC-1]: If it refused the probe, it would look like a node without topics."""
    here, there, slow = await start(cluster, 3)
    here_host, there_host = hosts_of(cluster, here, there)
    network = cluster.computers.network
    await cluster.run_on(slow, lambda system: news(system).present())
    await publish_on(cluster, there, 0)
    await cluster.stop(here)
    network.wall(there_host, here_host, refuses=True)
    network.wall(here_host, there_host, refuses=True)
    reader = NewsReader()
    await cluster.restart(here, lambda system: system.spawn(lambda: reader))
    await publish_on(cluster, there, 1)

    async def read_until_closed(system):
        async with news(system).subscribe() as events:
            cluster.pause(slow)  # the stop then waits, after the topics have closed
            stopping.set()
            async for _ in events:
                pass
        network.remove_walls()
        closed.set()

    stopping, closed = asyncio.Event(), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(cluster.run_on(there, read_until_closed))
        await stopping.wait()
        group.create_task(cluster.stop(there))
        await closed.wait()
        await asyncio.sleep(0.9)
        cluster.resume(slow)
    await asyncio.sleep(45)
    assert reader.seen[:1] == [LOST]

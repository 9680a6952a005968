"""A node's `$topics` against a scripted peer, which is slow, wrong or malformed at exact moments."""

import asyncio
from contextlib import asynccontextmanager, suppress

import msgpack
import pytest

from casty.base import _protocol as p
from casty.network import admission
from casty.topics import hub
from tests.cluster.harness import client
from tests.support.peers import dialling, peer_of
from tests.topics.support import LOST, UNREADABLE, rest


def numbers(system, name="news"):
    return system.topic(name, int)


def say(peer, *messages):
    for message in messages:
        peer.say(p.ACTOR_MSG, "$topics", message)


def number(value, topic="news"):
    return ["message", topic, msgpack.packb(value)]


async def hear(peer, op):
    """Return the arguments of the node's next operation `op`."""
    while (message := (await peer.next_of(p.ACTOR_MSG)).payload)[0] != op:
        pass
    return message[1:]


async def idle(peer, seconds):
    """Answer pings, and nothing else."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while True:
                await peer.next()


@asynccontextmanager
async def linked():
    """Yield a node, its subscription to "news", a peer that it has dialed, and the id of its open probe."""
    async with dialling() as (system, peer, _):
        subscription = numbers(system).subscribe()
        subscribing = asyncio.create_task(subscription.__aenter__())
        probe = (await peer.next_of(p.ASK_REQ)).payload["id"]
        say(peer, ["open"], ["join", "news", "peer"], ["sync", 1])
        for _ in range(2):
            say(peer, ["live", *await hear(peer, "sync"), []])
        yield system, await subscribing, peer, probe
        await subscription.__aexit__(None, None, None)


async def test_malformed_operations_are_ignored_and_a_malformed_value_is_a_gap():
    """[TOPIC-1]"""
    async with linked() as (system, events, peer, _):
        say(peer, None, 7, "close", {}, [], [[]], ["later"], ["open", 1], ["close", 1], ["message", "news"])
        say(peer, ["message", "news", 1], ["message", [], b"\1"], ["join", "news"], ["join", "news", 1])
        say(peer, ["join", "news", "peer"], ["leave", "news", "nobody"], ["leave", "other", ""], ["sync", "1"])
        say(peer, ["live", None, None], ["live", 2, "news"], ["live", 2, [[], 7, None]], number(1))
        say(peer, ["message", "news", b"\xc1"], ["message", "news", b""], number("text"), number(2))
        assert await rest(events) == [1, UNREADABLE, UNREADABLE, UNREADABLE, 2]
        assert await numbers(system).present() == {"peer"}


async def test_operations_outside_a_stream_are_ignored():
    async with client() as system, numbers(system).subscribe() as events, peer_of(system) as peer:
        say(peer, ["join", "news", "peer"], ["sync", 1], ["live", 1, None], number(1), ["close"])
        assert await rest(events) == []
        assert await numbers(system).present() == frozenset()


async def test_new_stream_replaces_the_old_one_with_a_gap():
    async with linked() as (system, events, peer, _):
        say(peer, number(1), ["open"], number(2))
        assert await rest(events) == [1, LOST, 2]
        assert await numbers(system).present() == frozenset()


@pytest.mark.parametrize(
    "joins",
    [[("a" * 256, "")], [("news", "a" * 256)], [("news", "é" * 128)], [("a", ""), ("b", ""), ("c", "")]],
)
async def test_peer_that_exceeds_a_limit_is_disconnected(joins, monkeypatch):
    """[TOPIC-3]"""
    monkeypatch.setattr(hub, "NAMES_MAX", 3)
    async with linked() as (system, events, peer, _):
        say(peer, *(["join", *each] for each in joins))
        async with asyncio.timeout(3):
            await peer.refused()
        assert await rest(events) == [LOST]
        assert await numbers(system).present() == frozenset()


async def test_subscriptions_of_all_clients_share_the_budget_of_observers(monkeypatch):
    """[TOPIC-3]: A stream's end gives its part back."""
    monkeypatch.setattr(admission, "POOL_BYTES", 4000)

    def join(peer, prefix, count):
        say(peer, ["open"], *(["join", "news", f"{prefix}{each}"] for each in range(count)))

    async with (
        client() as system,
        numbers(system).subscribe(),
        peer_of(system, node_id="one") as one,
        peer_of(system, node_id="two") as two,
    ):
        join(one, "a", 10)
        await idle(one, 1)
        join(two, "b", 10)
        async with asyncio.timeout(3):
            await two.refused()
        assert len(await numbers(system).present()) == 10
        join(one, "c", 12)
        await idle(one, 1)
        assert len(await numbers(system).present()) == 12


async def test_light_client_is_refused():
    """[TOPIC-3]"""
    async with client() as system, numbers(system).subscribe() as events, peer_of(system, light=True) as peer:
        assert (await peer.ask("$topics", ["probe"]))["code"] == "ACTOR_NOT_FOUND"
        say(peer, ["open"], ["join", "news", "client"], number(1))
        assert await rest(events) == []
        assert await numbers(system).present() == frozenset()


async def test_late_reply_to_a_probe_does_not_undo_a_close():
    """[TOPIC-2]: The reply travels on another connection than the stream, so it can arrive last."""
    async with linked() as (_, events, peer, probe):
        say(peer, ["close"])
        peer.say(p.ASK_RES, "", {"id": probe, "value": None})
        await idle(peer, 1)
        peer.close()
        assert await rest(events, 25) == []


async def test_late_refusal_of_a_probe_does_not_hide_a_peer_that_has_begun_to_use_topics():
    """[TOPIC-2]"""
    async with linked() as (_, events, peer, probe):
        peer.say(p.ASK_RES, "", {"id": probe, "code": "ACTOR_NOT_FOUND", "text": ""})
        await idle(peer, 1)
        peer.close()
        assert await rest(events) == [LOST]
        assert await asyncio.wait_for(anext(events), 12) == LOST


async def test_peer_that_reads_nothing_is_skipped_and_then_told_what_it_has_missed():
    """[TOPIC-2]: It delays a publisher once, and `subscribe` only briefly."""
    async with linked() as (system, _, peer, _):
        topic = system.topic("news", bytes)

        async def stay_alive():
            while True:
                say(peer, ["later"])
                await asyncio.sleep(0.5)

        staying_alive = asyncio.create_task(stay_alive())
        peer.stop_reading()
        async with asyncio.timeout(16):
            for _ in range(20):
                await topic.publish(bytes(1 << 20))
            async with numbers(system, "other").subscribe():
                pass
        peer.resume_reading()
        while await hear(peer, "live") != [1, ["news"]]:
            pass
        await topic.publish(b"next")
        assert await hear(peer, "message") == ["news", msgpack.packb(b"next")]
        staying_alive.cancel()


async def test_gaps_repeat_while_a_peer_does_not_answer_the_stream_on_a_new_connection():
    """[TOPIC-2]: The peer still sends on its own connection, but lost our subscriptions with ours."""
    async with (
        dialling() as (system, dialed, listener),
        peer_of(system, boot_id=listener.boot_id, address=listener.address) as peer,
    ):
        subscribing = asyncio.create_task((subscription := numbers(system).subscribe()).__aenter__())
        await dialed.next_of(p.ASK_REQ)
        say(peer, ["open"], ["sync", 1])
        for _ in range(2):
            say(peer, ["live", *await hear(dialed, "sync"), []])
        events = await subscribing
        dialed.close()
        await asyncio.gather(idle(peer, 13), idle(await listener.greeted(), 13))
        assert await rest(events) == [LOST]
        await subscription.__aexit__(None, None, None)

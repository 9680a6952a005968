"""A mailbox with the policy "wait" queues what other nodes send, and their connections wait for room."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from casty import Actor, ActorRef, Context, DistributedActorSystem, Mailbox, MailboxFullError, NotSentError
from casty.base import _protocol as p
from casty.network import excess
from tests.cluster.actors import Echo
from tests.cluster.harness import client, cluster, dialled, free_port, leader_of, meshed, pair, until
from tests.network.inside import mesh_of, node_of
from tests.support import logged
from tests.support.actors import Recorder, make_busy
from tests.support.peers import peer_of
from tests.support.tls import authority

PEER_BYTES = 200_000
PADDING = bytes(50_000)


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(excess, "PEER_BYTES_MAX", PEER_BYTES)


class Bounded(Recorder):
    mailbox = Mailbox(2)


class Slow(Actor[Any]):
    mailbox = Mailbox(2)

    def __init__(self, seconds: float, handled: list[int]) -> None:
        self.seconds = seconds
        self.handled = handled

    async def receive(self, msg: Any, ctx: Context[Any]) -> None:
        await asyncio.sleep(self.seconds)
        self.handled.append(msg[0])
        ctx.reply(None)


async def send_until_refused(ref: ActorRef[Any]) -> list[int]:
    """Send numbered messages until a `send` raises, and return the numbers of those that returned."""
    for number in range(2000):
        try:
            await ref.send([number, PADDING])
        except NotSentError:
            return list(range(number))
    pytest.fail("the receiver never stopped reading")


async def numbers_of(ref: ActorRef[Any]) -> list[int]:
    await asyncio.sleep(5)
    return [number for number, _ in await ref.ask("list")]


def queued(system: DistributedActorSystem, name: str) -> int:
    cell = node_of(system).registry.find(name)
    assert cell is not None
    return cell.queued


@pytest.mark.parametrize("sender", ["member", "non-member node"])
async def test_remote_sends_and_asks_are_queued_in_order_beyond_the_limit(sender: str) -> None:
    """[ACTOR-5] A local sender waits behind them."""
    async with cluster(2) as (a, b), client(a, size=2) as outsider:
        local = await a.spawn(Bounded, name="bounded")
        remote = await (b if sender == "member" else outsider).lookup("bounded")
        pause = await make_busy(local)
        for number in range(100):
            await remote.send(number)
        asked = asyncio.create_task(remote.ask("list", timeout=60))
        await until(lambda: queued(a, "bounded") == 101)
        waiting = asyncio.create_task(local.send(100))
        await asyncio.sleep(1)
        assert not waiting.done()
        pause.go.set()
        assert await asked == list(range(100))
        assert await local.ask("list") == list(range(101))
        assert mesh_of(a).excess.total == 0


@pytest.mark.parametrize("link", ["direct", "the sender cannot dial"])
async def test_a_sender_that_can_wait_no_longer_raises_and_loses_nothing(link: str) -> None:
    """[ACTOR-3] [ACTOR-5] MSG-18, PEER-9: Neither side closes a connection that is not read for a minute."""
    hidden = {"advertise": f"127.0.0.1:{free_port()}"} if link == "the sender cannot dial" else {}
    async with client(node_id="b") as b, client(b, node_id="a", **hidden) as a:
        local = await a.spawn(Bounded, name="bounded")
        pause = await make_busy(local)
        await asyncio.sleep(3)
        sent = await send_until_refused(b.ref("bounded", node="a"))
        await asyncio.sleep(60)
        assert queued(a, "bounded") == 2 + PEER_BYTES // len(PADDING)
        pause.go.set()
        assert await numbers_of(local) == sent
        assert (a.dead_letter_count, b.dead_letter_count) == (0, 0)


@pytest.mark.extended
@pytest.mark.real_time
async def test_a_tls_connection_that_is_not_read_stays_open_and_loses_nothing(tmp_path: Path) -> None:
    """[ACTOR-5] PEER-9: The sender waits for longer than a silent connection would last."""
    async with pair(tls=authority(tmp_path).issue("a", "b")) as (a, b):
        local = await a.spawn(Bounded, name="bounded")
        pause = await make_busy(local)
        remote = b.ref("bounded", node="a")
        sent = await send_until_refused(remote)
        pause.go.set()
        await until(lambda: dialled(b, "a").deliveries.confirmed == len(sent))
        assert [number for number, _ in await local.ask("list", timeout=60)] == sent


async def test_a_peers_excess_counts_across_actors_and_a_stopped_actor_releases_it() -> None:
    """[ACTOR-5]"""
    async with pair() as (a, b):
        first, second = [await a.spawn(Bounded, name=name) for name in ("first", "second")]
        await make_busy(first)
        pause = await make_busy(second)
        for name in ("first", "second"):
            for number in range(5):
                await b.ref(name, node="a").send([number, PADDING])
        await asyncio.sleep(1)
        assert (queued(a, "first"), queued(a, "second")) == (5, 3)
        await a.stop(first, timeout=0.01)
        await until(lambda: queued(a, "second") == 5)
        pause.go.set()


async def test_a_limited_peer_gains_nothing_by_another_node_id_but_can_call_other_actors() -> None:
    """[ACTOR-5] All three nodes have the same identity, which is their host."""
    async with pair() as (a, b), client(a, node_id="c") as c:
        await meshed(a, b, c)
        local = await a.spawn(Bounded, name="bounded")
        await a.spawn(Echo, name="echo")
        pause = await make_busy(local)
        for number in range(6):
            await b.ref("bounded", node="a").send([number, PADDING])
        await until(lambda: queued(a, "bounded") == 6)
        await c.ref("echo", node="a").ask("answered")
        await c.ref("bounded", node="a").send([6, PADDING])
        await asyncio.sleep(1)
        assert queued(a, "bounded") == 6
        pause.go.set()
        assert await numbers_of(local) == list(range(7))


async def test_a_limited_peer_is_charged_for_what_its_messages_decode_to() -> None:
    """[ACTOR-5] Each message has a kilobyte, and becomes a thousand dicts."""
    async with client(node_id="a") as a, peer_of(a) as peer:
        pause = await make_busy(await a.spawn(Bounded, name="bounded"))
        for _ in range(20):
            peer.say(p.ACTOR_MSG, "bounded", [{}] * 1000)
        await asyncio.sleep(1)
        assert 2 < queued(a, "bounded") < 8
        pause.go.set()


@pytest.mark.extended
async def test_all_peers_share_a_total_and_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """[ACTOR-5]"""
    monkeypatch.setattr(excess, "TOTAL_BYTES_MAX", 2 * len(PADDING))
    handled: list[int] = []
    async with cluster(3) as (a, *senders):
        await a.spawn(Slow, 1, handled, name="slow")
        for position, sender in enumerate(senders):
            for _ in range(12):
                await sender.ref("slow", node="n1").send([position, PADDING])
        await asyncio.sleep(0.5)
        assert queued(a, "slow") == 4
        await asyncio.sleep(30)
    assert sorted(handled) == [0] * 12 + [1] * 12
    assert sorted(handled[6:12]) == [0, 0, 0, 1, 1, 1]


async def test_an_overloaded_actor_still_answers_some_remote_asks() -> None:
    """[ACTOR-5] Three times as many asks arrive as it can answer. The others fail without an effect."""
    handled: list[int] = []
    async with pair() as (a, b):
        await a.spawn(Slow, 0.3, handled, name="slow")
        asks = []
        for number in range(150):
            asks.append(asyncio.create_task(b.ref("slow", node="a").ask((number,), timeout=2)))
            await asyncio.sleep(0.1)
        outcomes = await asyncio.gather(*asks, return_exceptions=True)
    assert [number for number, outcome in enumerate(outcomes) if outcome is None] == handled
    assert len(handled) >= 45
    assert {type(outcome) for outcome in outcomes} == {type(None), MailboxFullError}


async def test_a_sender_that_shuts_down_waits_for_a_receiver_that_makes_progress() -> None:
    """[ACTOR-3] MSG-16: The receiver needs 100 s, and the shutdown has no timeout."""
    handled: list[int] = []
    async with client(node_id="a") as a:
        await a.spawn(Slow, 5, handled, name="slow")
        async with client(a, node_id="b", shutdown_timeout=None) as b:
            for number in range(20):
                await b.ref("slow", node="a").send([number, PADDING])
        await asyncio.sleep(60)
    assert handled == list(range(20))


async def test_a_sender_whose_shutdown_times_out_reports_its_messages(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-3] MSG-16."""
    async with client(node_id="a") as a:
        pause = await make_busy(await a.spawn(Bounded, name="bounded"))
        async with client(a, node_id="b", shutdown_timeout=1) as b:
            for number in range(20):
                await b.ref("bounded", node="a").send([number, PADDING])
        pause.go.set()
    assert [line for line in logged(caplog) if "closed before that node confirmed the last" in line]


@pytest.mark.extended
@pytest.mark.parametrize("flooder", ["leader", "follower"])
async def test_the_cluster_commits_while_one_member_floods_the_other(flooder: str) -> None:
    """[ACTOR-5] MSG-6: Every commit needs both members, whose Raft frames have their own connections."""
    async with cluster(2) as members:
        leader = await leader_of(members)
        (follower,) = (each for each in members if each is not leader)
        sender, receiver = (leader, follower) if flooder == "leader" else (follower, leader)
        local = await receiver.spawn(Bounded, name="bounded")
        pause = await make_busy(local)
        sent = await send_until_refused(await sender.lookup("bounded"))
        for number in range(10):
            assert await leader.append_command(number)
            await asyncio.sleep(1)
        pause.go.set()
        assert await numbers_of(local) == sent


async def test_a_ref_made_before_its_local_actor_waits_for_space() -> None:
    """[ACTOR-5]"""
    async with client(node_id="a") as a:
        early = a.ref("bounded", node="a")
        pause = await make_busy(await a.spawn(Bounded, name="bounded"))
        sends = [asyncio.create_task(early.send(number)) for number in range(5)]
        await asyncio.sleep(1)
        assert [send.done() for send in sends] == [True, True, False, False, False]
        pause.go.set()
        assert await early.ask("list") == list(range(5))


async def test_an_actor_does_not_wait_for_its_own_mailbox_through_such_a_ref() -> None:
    """[ACTOR-5] Deadlock detection does not see the tasks of `gather`."""
    async with client(node_id="a") as a:
        early = a.ref("gossip", node="a")

        class Gossip(Bounded):
            async def receive(self, msg: Any, ctx: Context[Any]) -> None:
                if msg == "spread":
                    await asyncio.gather(*(early.send(number) for number in range(5)))
                    ctx.reply(None)
                else:
                    await super().receive(msg, ctx)

        await a.spawn(Gossip, name="gossip")
        await early.ask("spread")
        assert await early.ask("list") == list(range(5))

"""Messages between nodes: in order, at most once, and as dead letters if they cannot be delivered."""

from __future__ import annotations

import asyncio
from typing import Any

import msgpack
import pytest

from casty import Actor, Context, DistributedActorSystem, Mailbox, MailboxFullError
from casty.base import _protocol as p
from casty.network import connection as connection_module
from casty.runtime.mailbox import EXCESS_BYTES_MAX
from casty.testing import Cluster
from casty.types import DeadLetter
from tests.cluster.actors import Counter, Echo, Keeper, Point, spawned
from tests.cluster.harness import client, cluster, meshed, pair, until, within
from tests.project.documents import GUIDE, blocks, namespace
from tests.support import logged
from tests.support.actors import Recorder, make_busy
from tests.support.peers import peer_of


async def test_sends_and_asks_from_one_sender_arrive_in_order() -> None:
    """MSG-2."""
    async with pair() as (a, b):
        keeper = await spawned(a, Keeper(), "keeper")
        ref = await b.lookup("keeper")
        asks: list[asyncio.Task[Any]] = []
        for number in range(0, 1000, 2):
            await ref.send(number)
            asks.append(asyncio.create_task(ref.ask(number + 1)))
            await asyncio.sleep(0)
        await asyncio.gather(*asks)
        assert keeper.kept == list(range(1000))


async def test_repeated_peer_error_is_logged_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each distinct error of a peer is logged once, up to a limit, so invented types cannot flood the log."""
    monkeypatch.setattr(connection_module, "COMPLAINTS_MAX", 4)
    letters: list[DeadLetter] = []
    async with client(node_id="a", trusted_modules=(), on_dead_letter=letters.append) as a:
        await a.spawn(Echo, name="echo")
        async with peer_of(a) as peer:
            for kind in (1, 1, 1, *range(2, 9)):
                body = msgpack.packb([f"shop:Type{kind}", {}])
                peer.say(p.ACTOR_MSG, "echo", msgpack.ExtType(1, body))
                peer.say(p.ERROR, "", {"code": "BAD_PAYLOAD", "rule": "FRAME-5", "text": f"no {kind}"})
            await until(lambda: len(letters) == 10)
    told = [line for line in logged(caplog) if "shop:Type" in line or "reported" in line]
    assert [line.partition("dropped: ")[2][:16] or line for line in told] == [
        "type 'shop:Type1",
        "node peer reported: no 1 [BAD_PAYLOAD, FRAME-5]",
        "type 'shop:Type2",
        "node peer reported: no 2 [BAD_PAYLOAD, FRAME-5]",
    ]


async def test_full_mailbox_refuses_remote_asks_and_dead_letters_remote_sends() -> None:
    """MSG-3, [ACTOR-5]."""
    letters: list[DeadLetter] = []
    async with (
        client(node_id="a", mailbox_size=1, on_dead_letter=letters.append) as a,
        client(a, node_id="b") as b,
    ):
        await meshed(a, b)
        busy = asyncio.Event()

        class Busy(Echo):
            async def receive(self, msg: Any, ctx: Any) -> None:
                busy.set()
                await asyncio.Event().wait()

        ref = await a.spawn(Busy, name="busy")
        far = await b.lookup("busy")
        await far.send(1)
        await within(busy.wait())
        await far.send(2)
        with pytest.raises(MailboxFullError):
            await far.ask(3)
        await far.send(4)
        await until(lambda: letters)
        assert [letter.message for letter in letters] == [4]
        await a.stop(ref, timeout=0.01)


async def test_remote_message_evicts_the_oldest_from_a_full_drop_oldest_mailbox() -> None:
    """[ACTOR-5]"""
    letters: list[DeadLetter] = []
    async with client(node_id="a", on_dead_letter=letters.append) as a, client(a, node_id="b") as b:
        await meshed(a, b)

        class Latest(Recorder):
            mailbox = Mailbox(1, when_full="drop_oldest")

        pause = await make_busy(await a.spawn(Latest, name="latest"))
        latest = await b.lookup("latest")
        for number in range(3):
            await latest.send(number)
        await until(lambda: len(letters) == 2)
        asked = asyncio.create_task(latest.ask("list"))
        await until(lambda: len(letters) == 3)
        pause.go.set()
        assert await asked == []
        assert [letter.message for letter in letters] == [0, 1, 2]


async def test_undeliverable_message_becomes_a_dead_letter_and_never_raises() -> None:
    """MSG-1, MSG-12, [ACTOR-3]."""
    here: list[DeadLetter] = []
    there: list[DeadLetter] = []
    async with (
        client(node_id="a", on_dead_letter=there.append, trusted_modules=()) as a,
        client(a, node_id="b", on_dead_letter=here.append) as b,
    ):
        await meshed(a, b)
        await a.spawn(Counter, name="counter")
        await b.ref("y", node="x").send(1)
        await b.ref("nobody", node="a").send(2)
        await b.ref("counter", node="a").send("not accepted")
        await b.ref("counter", node="a").send(Point(1))
        await until(lambda: len(there) == 3)
        assert [letter.reason for letter in here] == ["node x is not connected"]
        assert [(letter.address, letter.message) for letter in there] == [
            ("nobody", 2),
            ("counter", "not accepted"),
            ("counter", None),
        ]
        assert "not registered" in there[2].reason
        assert (a.dead_letter_count, b.dead_letter_count) == (3, 1)


class Bounded(Recorder):
    mailbox = Mailbox(10)


async def test_a_members_burst_below_the_bound_is_handled_in_full_and_in_order(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """[ACTOR-5] Together, the bursts exceed the bound, so each must give its space back."""
    padding = bytes(EXCESS_BYTES_MAX // 500)
    async with cluster(2) as (a, b):
        local = await a.spawn(Bounded, name="bounded")
        remote = await b.lookup("bounded")
        await a.spawn(Echo, name="echo")
        for _ in range(2):
            pause = await make_busy(local)
            for number in range(300):
                await remote.send((number, padding))
            await b.ref("echo", node="n1").ask(None)  # the sends have arrived
            with pytest.raises(MailboxFullError):
                await remote.ask("list")
            waiting = asyncio.create_task(local.send((300, b"")))
            await asyncio.sleep(1)
            assert not waiting.done()
            pause.go.set()
            await waiting
            await local.ask("list")
        assert [number for number, _ in await local.ask("list")] == 2 * list(range(301))
        assert a.dead_letter_count == 0
    assert not [line for line in logged(caplog) if "losing messages" in line]


@pytest.mark.parametrize(("sender", "kept"), [("member", 10 + 15), ("non-member node", 10)])
async def test_a_waiting_mailbox_warns_once_when_it_loses_sends(
    sender: str, kept: int, caplog: pytest.LogCaptureFixture
) -> None:
    """[ACTOR-5] Only a member's sends may exceed the limit, and only by 16 MiB."""
    async with cluster(2) as (a, b), client(a, size=2) as outsider:
        local = await a.spawn(Bounded, name="bounded")
        await a.spawn(Echo, name="echo")
        source = b if sender == "member" else outsider
        remote = await source.lookup("bounded")
        pause = await make_busy(local)
        for number in range(30):
            await remote.send(number if number < 10 else bytes(1 << 20))
        await source.ref("echo", node="n1").ask(None)  # the sends have arrived
        pause.go.set()
        assert len(await local.ask("list")) == kept
        assert a.dead_letter_count == 30 - kept
    (warning,) = [line for line in logged(caplog) if "losing messages" in line]
    assert "class Bounded" in warning


@pytest.mark.extended
@pytest.mark.parametrize("address", ["orders", "distributed/1"])
async def test_the_overload_guides_recipe_loses_no_message(cluster: Cluster, address: str) -> None:
    """[ACTOR-5] The same burst from a non-member node loses most of its messages if it is not paced."""
    items = [str(number) for number in range(1000)]
    handled: list[str] = []

    class Orders(Actor[str]):
        mailbox = Mailbox(100)

        def __init__(self, key: str = "", lease: object = None) -> None:
            pass

        async def receive(self, msg: str, ctx: Context[str]) -> None:
            await asyncio.sleep(0.001)
            handled.append(msg)
            ctx.reply(None)

    async def setup(system: DistributedActorSystem) -> None:
        await system.spawn(Orders, name="orders")
        system.distribute("distributed", Orders)

    system = await cluster.start(1, setup)
    orders = system.ref(address, Orders, node="n1" if address == "orders" else None)
    await namespace(blocks(GUIDE)["pacing"][0])["send_all"](orders, items)
    assert handled == items

    handled.clear()
    for item in items:
        await orders.send(item)
    await asyncio.sleep(5)
    assert len(handled) < 500

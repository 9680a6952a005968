"""Every remote ask completes exactly once, with a reply or an error."""

import asyncio
import logging
from typing import Any

import pytest

from casty import (
    ActorFailedError,
    ActorNotFoundError,
    ActorStoppedError,
    AskTimeoutError,
    MessageTooLargeError,
    NodeUnreachableError,
    ResultLostError,
    SerializationError,
)
from casty.base import _protocol as p
from tests.cluster.actors import Clumsy, Counter, Echo, Mute, Odd, Quitter, spawned
from tests.cluster.harness import client, dialled, free_port, meshed, pair, until, within
from tests.remote.inside import messaging_of
from tests.support.peers import dialling, peer_of

pytestmark = pytest.mark.event_loops


async def test_each_failure_of_an_ask_has_its_exception_at_once() -> None:
    """MSG-3, MSG-8, MSG-12: Each kind of failure raises its own exception without waiting for a timeout."""
    async with pair() as (a, b):
        for kind in (Clumsy, Quitter, Odd, Echo, Counter):
            await a.spawn(kind, name=kind.__name__)
        with pytest.raises(
            ActorFailedError, match=r"RuntimeError: no, never \(on node a, actor Clumsy, message str\)"
        ) as failed:
            await b.ref("Clumsy", node="a").ask("no, never", timeout=None)
        assert (failed.value.error_type, failed.value.node_id) == ("RuntimeError", "a")
        with pytest.raises(ActorStoppedError, match="node a"):
            await b.ref("Quitter", node="a").ask(1, timeout=None)
        with pytest.raises(ActorNotFoundError, match=r"^there is no actor Nobody on node a \(message int\)$"):
            await b.ref("Nobody", node="a").ask(1, timeout=None)
        with pytest.raises(
            ActorFailedError, match="UnhandledMessage: actor Counter accepts Add or Total, not str"
        ):
            await b.ref("Counter", node="a").ask("what", timeout=None)
        with pytest.raises(ResultLostError, match="cannot send a value of type object"):
            await b.ref("Odd", node="a").ask("object", timeout=None)
        with pytest.raises(ResultLostError, match="limit is 16,777,216"):
            await b.ref("Odd", node="a").ask(17 << 20, timeout=None)
        assert await b.ref("Odd", node="a").ask(3) == bytes(3)
        with pytest.raises(SerializationError, match=r"\[1\]"):
            await b.ref("Echo", node="a").ask([1, object()], timeout=None)
        with pytest.raises(MessageTooLargeError, match="ASK_REQ frame of 16,777,2"):
            await b.ref("Echo", node="a").ask(bytes(16 << 20), timeout=None)
        with pytest.raises(MessageTooLargeError):
            await b.ref("Echo", node="a").send(bytes(16 << 20))
        with pytest.raises(
            NodeUnreachableError, match=r"node x is not connected; actor Echo was not asked \(message int\)"
        ):
            await b.ref("Echo", node="x").ask(1)
        assert len(messaging_of(a).asks) == len(messaging_of(b).asks) == 0


async def test_a_ref_to_a_changed_default_id_gets_advice_that_works() -> None:
    """A node that restarts on another port has a new default id, under which `lookup` finds its actors."""
    async with client(node_id="a") as a:
        async with client(a, port=free_port()) as before:
            await before.spawn(Echo, name="echo")
            stale = await a.lookup("echo")
        await until(lambda: not a.peers)
        async with client(a, port=free_port()) as after:
            await after.spawn(Echo, name="echo")
            with pytest.raises(NodeUnreachableError, match="look the actor up again, or give the node a fixed"):
                await stale.ask(1)
            fresh = await a.lookup("echo")
            assert await fresh.ask(1) == 1


async def test_the_text_of_an_exception_may_contain_anything(caplog: pytest.LogCaptureFixture) -> None:
    """MSG-3: An exception text with a lone surrogate reaches the caller escaped, and a long one is
    truncated.
    """
    caplog.set_level(logging.CRITICAL, "casty")  # pytest-xdist cannot transmit a lone surrogate

    class Rude(Clumsy):
        async def receive(self, msg: Any, ctx: Any) -> None:
            raise ValueError("\udcff" + "x" * 20_000)

    async with pair(max_frame_size=64 << 10) as (a, b):
        await a.spawn(Rude, name="rude")
        with pytest.raises(ActorFailedError, match=r"ValueError: \\udcffx") as failed:
            await b.ref("rude", node="a").ask(1)
        assert len(failed.value.message) < 11_000
        with pytest.raises(ActorFailedError):
            await b.ref("rude", node="a").ask(2)


async def test_an_ask_ends_at_its_timeout_and_a_late_answer_is_ignored() -> None:
    """MSG-5, [ACTOR-10], [ACTOR-11]."""
    async with pair() as (a, b):
        mute = await spawned(a, Mute(), "mute")
        await a.spawn(Echo, name="echo")
        ref = b.ref("mute", node="a")
        with pytest.raises(
            AskTimeoutError,
            match=r"^actor mute on node a did not reply to int in 0\.5 s: sent; node a was last",
        ):
            await ref.ask(1, timeout=0.5)  # the ask must not expire before the actor gets it
        assert len(messaging_of(b).asks) == 0
        second = asyncio.create_task(ref.ask(2, timeout=None))
        await until(lambda: len(mute.asked) == 2)
        late: Any = mute.asked[0]
        await until(lambda: late._asker.done())  # the deadline on node a is a little later
        for ctx in mute.asked:
            ctx.reply("late")
        assert await second == "late"
        assert await b.ref("echo", node="a").ask(3) == 3
        assert a.late_reply_count == 1


async def test_a_cancelled_ask_leaves_no_inflight_request() -> None:
    """Cancelling an ask frees its in-flight request, although the actor may still handle the message."""
    async with pair() as (a, b):
        mute = await spawned(a, Mute(), "mute")
        asking = asyncio.create_task(b.ref("mute", node="a").ask(1))
        await within(mute.came.wait())
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking
        assert len(messaging_of(b).asks) == 0
        mute.asked[0].reply("too late")
        await b.lookup("mute")


async def test_asks_fail_with_their_connection_and_are_not_repeated() -> None:
    """MSG-9: When a connection is lost, its asks fail with an error that says that their outcome is unknown."""
    async with pair() as (a, b):
        mute = await spawned(a, Mute(), "mute")
        asking = [asyncio.create_task(b.ref("mute", node="a").ask(n, timeout=None)) for n in range(3)]
        await until(lambda: len(mute.asked) == 3)
        dialled(b, "a").abort()
        for ask in asking:
            with pytest.raises(NodeUnreachableError, match="may have been handled") as lost:
                await within(ask)
            assert str(lost.value) == (
                "the connection with node a was lost; the message may have been handled "
                "(actor mute on node a, message int)"
            )
        await meshed(a, b)
        assert (await b.lookup("mute")).name == "mute"
        assert len(mute.asked) == 3


async def test_answers_without_a_request_are_ignored() -> None:
    """MSG-5, PEER-8: A response is ignored if its id is unknown, already answered, or from another
    connection.
    """
    async with dialling() as (a, peer, _):
        asking = asyncio.create_task(a.ref("x", node="peer").ask(1))
        request = await peer.next()
        number = request.payload["id"]
        async with peer_of(a, "other") as other:
            for speaker in (peer, other):
                for unknown in (0, number + 1, (1 << 64) - 1):
                    speaker.say(p.ASK_RES, "", {"id": unknown, "value": "wrong"})
                    speaker.say(p.LOOKUP_RES, "x", {"id": unknown, "found": True, "actor_class": "a:b"})
                    speaker.say(p.PING, "", {"id": unknown, "pong": True})
            other.say(p.ASK_RES, "", {"id": number, "value": "of another connection"})
            await other.ask("nobody", 1)
            peer.say(p.ASK_RES, "", {"id": number, "value": "right"})
            peer.say(p.ASK_RES, "", {"id": number, "value": "twice"})
            assert await within(asking) == "right"
            assert (await other.ask("nobody", 1, 2))["code"] == "ACTOR_NOT_FOUND"


async def test_an_expired_ask_is_not_handled() -> None:
    """MSG-4: An ask whose timeout expires in the mailbox is dropped, because its caller is no
    longer waiting.
    """
    async with client(node_id="a") as a, peer_of(a) as peer:
        started = asyncio.Event()
        free = asyncio.Event()
        handled: list[Any] = []

        class Slow(Echo):
            async def receive(self, msg: Any, ctx: Any) -> None:
                handled.append(msg)
                started.set()
                await free.wait()
                ctx.reply(msg)

        await a.spawn(Slow, name="slow")
        peer.say(p.ASK_REQ, "slow", {"id": 1, "message": "first"})
        await within(started.wait())
        peer.say(p.ASK_REQ, "slow", {"id": 2, "timeout_ms": 0, "message": "too old"})
        peer.say(p.ASK_REQ, "slow", {"id": 3, "timeout_ms": (1 << 63) - 1, "message": "in time"})
        await peer.ask("nobody", 1, 4)
        free.set()
        assert (await peer.answer(3)).payload["value"] == "in time"
        assert handled == ["first", "in time"]


async def test_a_thousand_asks_at_once_are_each_answered_once() -> None:
    """MSG-3 (conformance M-03)."""
    async with pair() as (a, b):
        await a.spawn(Echo, name="echo")
        ref = b.ref("echo", node="a")
        replies = await asyncio.gather(*(ref.ask(number) for number in range(1000)))
        assert replies == list(range(1000))
        assert len(messaging_of(b).asks) == 0

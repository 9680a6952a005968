"""Backpressure: what is queued, what is dropped and when a slow connection is closed."""

import asyncio
import contextlib
from collections.abc import Sequence
from itertools import batched

import pytest

from casty import NodeUnreachableError, NotSentError
from casty.base import _protocol as p
from casty.network import liveness, send_queue
from casty.network.pings import CONFIRMATION_IDS, PROGRESS_IDS
from casty.types import DeadLetter
from tests.cluster.actors import Echo, Keeper, Mute, spawned
from tests.cluster.harness import accepted, client, cluster, dialled, others, pair, until, within
from tests.network.inside import mesh_of, node_of, routes_of
from tests.raft_host.inside import raft_host_of
from tests.remote.inside import messaging_of
from tests.support import until_it_waits
from tests.support.peers import Listener, congested, dialling, frame, peer_of
from tests.support.steady_loop import block


@pytest.mark.extended
@pytest.mark.event_loops
async def test_a_fast_sender_lets_other_tasks_run_and_loses_nothing() -> None:
    """MSG-6: A loop of sends that never waits must not block other tasks."""
    async with pair() as (a, b):
        keeper = await spawned(a, Keeper(), "keeper")
        ref = await b.lookup("keeper")
        iterations = 0

        async def tick() -> None:
            nonlocal iterations
            while True:
                iterations += 1
                await asyncio.sleep(0)

        ticking = asyncio.create_task(tick())
        for number in range(20_000):
            await ref.send(number)
        assert iterations > 3
        ticking.cancel()
        assert await keeper.until(20_000) == list(range(20_000))


@pytest.mark.extended
async def test_messages_and_asks_wait_in_one_queue() -> None:
    """MSG-2, MSG-10: Large and small messages arrive in the order of the calls."""
    async with pair() as (a, b):
        keeper = await spawned(a, Keeper(), "keeper")
        ref = await b.lookup("keeper")
        messages = [number.to_bytes(2) + bytes(3 << 20 if number % 20 == 0 else 100) for number in range(200)]
        calls = [
            ref.ask(message, timeout=60) if number % 2 else ref.send(message)
            for number, message in enumerate(messages)
        ]
        await asyncio.gather(*calls)
        kept = await keeper.until(200)
        assert [int.from_bytes(message[:2]) for message in kept] == list(range(200))


@pytest.mark.event_loops
async def test_blocked_senders_are_released_when_a_stalled_peer_disconnects() -> None:
    """MSG-10: The backlog stays bounded, and waiting messages become dead letters when the peer disconnects."""
    letters: list[DeadLetter] = []
    async with dialling(on_dead_letter=letters.append) as (a, peer, listener):
        peer.stop_reading()
        connection = dialled(a, "peer")
        ref = a.ref("x", node="peer")
        sending = [asyncio.create_task(ref.send(bytes(1 << 20))) for _ in range(40)]
        await until(lambda: connection.out.is_busy)
        assert connection.out.backlog < 3 << 20
        with pytest.raises(NotSentError, match=r"reads too slowly; actor x was not asked within 0\.05 s"):
            await ref.ask(1, timeout=0.05)
        asking = asyncio.create_task(ref.ask(1))
        await asyncio.sleep(0)
        assert letters == []
        await listener.stop_listening()
        peer.close()
        await within(asyncio.gather(*sending))
        with pytest.raises(
            NodeUnreachableError, match="closed before the message was sent; actor x was not asked"
        ):
            await within(asking)
        assert 25 <= len(letters) < 40  # the others are in the kernel's buffers
        assert all("closed before the message was sent" in letter.reason for letter in letters)


@pytest.mark.extended
async def test_senders_stop_waiting_for_a_node_that_sends_but_never_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """MSG-10: After `STALL_SECONDS`, sends and asks raise until the peer reads again."""
    monkeypatch.setattr(liveness, "DEAD_SECONDS", 60.0)
    letters: list[DeadLetter] = []
    async with dialling(on_dead_letter=letters.append) as (a, peer, _):
        peer.stop_reading()
        ref = a.ref("x", node="peer")
        sends = [ref.send(bytes(15 << 20)) for _ in range(3)]
        outcomes = await within(asyncio.gather(*sends, return_exceptions=True))
        assert [type(outcome) for outcome in outcomes] == [type(None), NotSentError, NotSentError]
        with pytest.raises(NotSentError, match="it has read nothing for 10 s; str was not sent to actor x"):
            await within(ref.send("at once"))
        with pytest.raises(NodeUnreachableError, match=r"has read nothing for 10 s; actor x was not asked"):
            await within(ref.ask(1))
        peer.resume_reading()
        connection = dialled(a, "peer")
        first = asyncio.create_task(peer.next())
        await until(lambda: not connection.out.is_busy)
        await ref.send("it reads again")
        assert len((await first).payload) == 15 << 20
        assert (await peer.next()).payload == "it reads again"
        assert not letters


@pytest.mark.parametrize(
    ("ids", "is_progress"),
    [
        (CONFIRMATION_IDS[1:21], True),
        (PROGRESS_IDS[1:21], True),
        ([PROGRESS_IDS[1]] * 20, False),
        (PROGRESS_IDS[1 << 30 :][:20], False),
    ],
    ids=["confirmed messages", "progress reports", "a repeated report", "more bytes than were sent"],
)
async def test_senders_keep_waiting_while_the_peer_confirms_what_was_sent(
    ids: Sequence[int], is_progress: bool
) -> None:
    """MSG-16, PEER-9: The socket accepts nothing for twice `STALL_SECONDS`."""
    async with dialling() as (a, peer, _):
        peer.stop_reading()
        ref = a.ref("x", node="peer")
        for message in [b""] * 20 + [bytes(2 << 20)]:
            await ref.send(message)
        waiting = asyncio.create_task(ref.send(b""))
        for number in ids:
            peer.say(p.PING, "", {"id": number, "pong": True})
            await asyncio.sleep(1)
        assert waiting.done() is not is_progress
        peer.close()
        with contextlib.nullcontext() if is_progress else pytest.raises(NotSentError):
            await waiting


async def test_senders_keep_waiting_while_the_replies_of_the_peer_arrive() -> None:
    """MSG-10: The peer stops reading while its replies queue up, which may be the asker's own fault."""
    async with dialling() as (a, peer, _):
        ref = a.ref("x", node="peer")
        replies = asyncio.gather(*(ref.ask(b"", timeout=None) for _ in range(20)))
        requests = [await peer.next_of(p.ASK_REQ) for _ in range(20)]
        peer.stop_reading()
        await ref.send(bytes(2 << 20))
        waiting = asyncio.create_task(ref.send(b""))
        for request in requests:
            peer.say(p.ASK_RES, "", {"id": request.payload["id"], "value": None})
            await asyncio.sleep(1)
        await replies
        assert not waiting.done()
        peer.close()
        await waiting


async def test_senders_fail_although_other_frames_of_the_peer_arrive_in_pieces() -> None:
    """MSG-10: Only a reply explains why the peer does not read."""
    async with dialling() as (a, peer, _):
        peer.stop_reading()
        ref = a.ref("x", node="peer")
        await ref.send(bytes(2 << 20))
        waiting = asyncio.create_task(ref.send(b""))
        for byte in frame(p.PING, "", {"id": 0, "pong": True})[:15]:
            peer.send(bytes([byte]))
            await asyncio.sleep(1)
        with pytest.raises(NotSentError, match="has read nothing"):
            waiting.result()


async def test_senders_keep_waiting_while_one_reply_of_the_peer_arrives_slowly() -> None:
    """[ACTOR-4] MSG-10: A busy asker, or a slow link, takes twice `STALL_SECONDS` for a single reply."""
    async with dialling() as (a, peer, _):
        ref = a.ref("x", node="peer")
        reply = asyncio.create_task(ref.ask(b"", timeout=None))
        request = await peer.next_of(p.ASK_REQ)
        peer.stop_reading()
        await ref.send(bytes(2 << 20))
        waiting = asyncio.create_task(ref.send(b""))
        response = frame(p.ASK_RES, "", {"id": request.payload["id"], "value": bytes(20_000)})
        for piece in batched(response, 1000):
            peer.send(bytes(piece))
            await asyncio.sleep(1)
        assert await reply == bytes(20_000)
        assert not waiting.done()
        peer.close()
        await waiting


@pytest.mark.event_loops
@pytest.mark.extended
async def test_blocked_event_loop_does_not_make_the_peer_count_as_stalled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """MSG-10: A blocked event loop cannot write, so the lack of progress says nothing about the peer."""
    monkeypatch.setattr(send_queue, "STALL_SECONDS", 0.2)
    monkeypatch.setattr(send_queue, "BLOCKED_SECONDS", 0.2)
    letters: list[DeadLetter] = []
    async with pair(on_dead_letter=letters.append) as (a, b):
        keeper = await spawned(a, Keeper(), "keeper")
        ref = await b.lookup("keeper")
        sending = asyncio.create_task(ref.send(bytes(15 << 20)))
        connection = dialled(b, str(a.node_id))
        await until(lambda: connection.out.is_busy)
        block(0.3)
        connection.out.check_progress()  # the periodic check may run before the next write
        await within(asyncio.gather(sending, ref.send("next")))
        assert len(await keeper.until(2)) == 2
        assert letters == []


@pytest.mark.event_loops
async def test_overdue_ping_does_not_close_the_connection_after_a_blocked_event_loop() -> None:
    """PEER-9: After its event loop was blocked, a node keeps a connection whose ping is overdue, because
    the pong may be waiting unread in the socket.
    """
    async with pair() as (a, b):
        connection = dialled(b, str(a.node_id))
        mesh = mesh_of(b)
        connection.heard_at = connection.pinged_at = mesh.liveness._next_tick = (
            asyncio.get_running_loop().time() - 10
        )
        mesh._tick()
        assert connection.is_open


async def test_a_sender_that_is_cancelled_while_it_waits_has_sent_nothing() -> None:
    """MSG-10: Later senders continue, and a canceled ask leaves no request in flight."""
    async with congested() as congestion:
        a = congestion.node
        peer = congestion.peer
        ref = a.ref("x", node="peer")
        calls = [ref.send("first"), ref.send("second"), ref.ask("third"), ref.send("fourth")]
        tasks = [asyncio.create_task(call) for call in calls]
        await asyncio.sleep(0)
        tasks[1].cancel()
        tasks[2].cancel()
        await asyncio.wait(tasks[1:3])
        peer.resume_reading()
        assert len((await peer.next()).payload) == 15 << 20
        assert [(await peer.next()).payload for _ in range(2)] == ["first", "fourth"]
        await within(asyncio.gather(tasks[0], tasks[3]))
        assert len(messaging_of(a).asks) == 0


@pytest.mark.extended
async def test_many_small_messages_wait_and_none_is_lost() -> None:
    """MSG-10."""
    async with congested() as congestion:
        ref = congestion.node.ref("x", node="peer")
        sending = [asyncio.create_task(ref.send(number)) for number in range(5000)]
        await asyncio.sleep(0)
        assert congestion.connection.out.backlog < 16 << 20
        congestion.peer.resume_reading()
        assert len((await congestion.peer.next()).payload) == 15 << 20
        assert [(await congestion.peer.next()).payload for _ in range(5000)] == list(range(5000))
        await within(asyncio.gather(*sending))


async def test_a_new_sender_does_not_overtake_those_that_wait_for_a_connection() -> None:
    """MSG-2: The order holds even if a new sender runs right after an event that could wake the others."""
    async with (
        client(node_id="a") as a,
        Listener() as listener,
        peer_of(a, "peer", boot_id=listener.boot_id, address=listener.address),
    ):
        ref = a.ref("x", node="peer")
        waiting = [await until_it_waits(ref.send(number)) for number in range(3)]
        wake_senders = messaging_of(a).routes.wake_senders

        def newcomer() -> None:
            wake_senders()
            waiting.append(asyncio.Task(ref.send(len(waiting)), loop=node_of(a).loop, eager_start=True))

        newcomer()  # as after a failed dial to some other node
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(type(messaging_of(a).routes), "wake_senders", lambda self: newcomer())
            peer = await listener.greeted()
            await until(lambda: len(waiting) > 4)
        assert [(await peer.next()).payload for _ in range(5)] == list(range(5))
        await within(asyncio.gather(*waiting))


async def test_burst_of_replies_does_not_disconnect_a_peer_that_keeps_reading(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """MSG-10: A burst of replies may exceed the backlog limit `DISCONNECT_AT`. All of them are delivered as
    long as the peer keeps reading.
    """
    monkeypatch.setattr(send_queue, "DISCONNECT_AT", 4 << 20)
    async with pair() as (a, b):
        mute = await spawned(a, Mute(), "mute")
        ref = await b.lookup("mute")
        asking = [asyncio.create_task(ref.ask(number)) for number in range(16)]
        await until(lambda: len(mute.asked) == 16)
        for number, ctx in enumerate(mute.asked):
            ctx.reply(bytes([number]) + bytes(1 << 20))
        assert accepted(a, "b").out.backlog > 4 << 20
        assert [answer[0] for answer in await within(asyncio.gather(*asking))] == list(range(16))


@pytest.mark.event_loops
async def test_a_peer_that_asks_and_never_reads_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """MSG-10: Replies cannot be dropped, so too many unread ones close the connection."""
    monkeypatch.setattr(send_queue, "DISCONNECT_AT", 4 << 20)
    monkeypatch.setattr(send_queue, "DISCONNECT_SECONDS", 0.1)
    monkeypatch.setattr("casty.node.endpoint.TICK_SECONDS", 0.05)
    monkeypatch.setattr(liveness, "PING_SECONDS", 0.05)
    monkeypatch.setattr(liveness, "DEAD_SECONDS", 60.0)
    async with client(node_id="a") as a:
        mute = await spawned(a, Mute(), "mute")
        async with peer_of(a, "idle") as idle:
            idle.stop_reading()
            for number in range(40):
                idle.say(p.ASK_REQ, "mute", {"id": number, "message": 1})
            await until(lambda: len(mute.asked) == 40)
            for ctx in mute.asked:
                ctx.reply(bytes(1 << 20))
            await until(lambda: not routes_of(a).accepted)
    assert "is not reading" in caplog.text


@pytest.mark.real_time
@pytest.mark.slow
async def test_asks_do_not_delay_raft() -> None:
    """MSG-6: A leader stays leader under a heavy load of asks."""
    async with cluster() as nodes:
        leader = next(node for node in nodes if node.is_leader)
        other = others(nodes, leader)[0]
        await leader.spawn(Echo, name="echo")
        raft = raft_host_of(leader).raft
        assert raft is not None
        term = raft.status().term
        ref = await other.lookup("echo")
        for _ in range(20):
            await asyncio.gather(*(ref.ask(bytes(10_000)) for _ in range(50)))
        for _ in range(3):
            await asyncio.gather(*(ref.ask(bytes(2 << 20), timeout=None) for _ in range(20)))
        assert await leader.append_command("still here")
        assert raft.status().term == term

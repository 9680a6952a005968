"""`LogLimiter` suppresses repeated log lines."""

import asyncio
import logging
from pathlib import Path
from typing import Any

import msgpack
import pytest

from casty import DistributedActorSystem
from casty.base import _protocol as p
from casty.base.log_limiter import KEYS_MAX, REPEAT_SECONDS, LogLimiter
from casty.network import mesh as mesh_module
from casty.wire.frames import encode_frame
from tests.cluster.actors import Echo, Odd
from tests.cluster.harness import client, cluster, node, until
from tests.network.inside import address_book_of, routes_of
from tests.support.peers import Listener, peer_of
from tests.support.servers import StreamServer

# The limiter on its own.


def test_repeated_log_line_is_suppressed_for_some_minutes() -> None:
    """A repeated line is suppressed for some minutes, and then logged with the number of suppressed repeats."""
    log_limiter = LogLimiter()
    key = ("dial", "a:1")
    assert log_limiter.allow(key, "refused", 0.0) == ""
    assert [log_limiter.allow(key, "refused", now) for now in (1.0, 2.0, REPEAT_SECONDS - 1)] == [None] * 3
    assert log_limiter.allow(key, "refused", REPEAT_SECONDS) == " (and 3 more times in the last 5 min)"
    assert log_limiter.allow(key, "refused", REPEAT_SECONDS + 1) is None


def test_new_and_recurring_conditions_are_logged() -> None:
    """A line is logged if its text changes, if it has another key, or if its key was reset."""
    log_limiter = LogLimiter()
    assert log_limiter.allow(("dial", "a:1"), "refused", 0.0) == ""
    assert log_limiter.allow(("dial", "a:1"), "silence", 1.0) == ""
    assert log_limiter.allow(("dial", "b:1"), "silence", 1.0) == ""
    log_limiter.reset("dial", "a:1")
    assert log_limiter.allow(("dial", "a:1"), "silence", 2.0) == ""
    assert log_limiter.allow(("dial", "b:1"), "silence", 2.0) is None


def test_alternating_states_are_logged_a_few_times() -> None:
    """A short burst of lines with one key is logged, so that "node lost" can be followed by "node is
    back".
    """
    log_limiter = LogLimiter()
    said = [log_limiter.allow(("open", "n1"), "", float(now), burst=3) for now in range(5)]
    assert said == ["", "", "", None, None]


def test_log_limiter_bounds_the_number_of_keys() -> None:
    """Beyond `KEYS_MAX` keys of one kind, a single line says that further messages are suppressed."""
    log_limiter = LogLimiter()
    said = [log_limiter.allow(("said", number), "", 1.0) for number in range(KEYS_MAX + 100)]
    assert said[:KEYS_MAX] == [""] * KEYS_MAX
    assert "too many distinct messages" in str(said[KEYS_MAX])
    assert said[KEYS_MAX + 1 :] == [None] * 99
    assert log_limiter.allow(("lost", "n2"), "", 1.0) == "", "other kinds of lines are not suppressed"
    assert log_limiter.allow(("said", "later"), "", REPEAT_SECONDS + 2) == ""


# Lines that a peer, a retry or a timer would repeat on a running node.


def lines(caplog: pytest.LogCaptureFixture, *words: str) -> list[str]:
    found = [record.getMessage() for record in caplog.records if record.levelno >= logging.INFO]
    return [line for line in found if all(word in line for word in words)]


async def failures(system: DistributedActorSystem, count: int) -> None:
    await until(lambda: any(tried.failures >= count for tried in address_book_of(system)._attempts.values()))


async def test_a_seed_that_is_down_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """An unreachable seed is logged once however often it is dialed, and again only after it has been up."""
    caplog.set_level(logging.INFO)
    async with Listener() as listener:
        await listener.stop_listening()
        async with client(listener.address, node_id="a") as a:
            await failures(a, 4)
            assert len(lines(caplog, f"{listener.address} cannot be reached: ")) == 1
            await listener.listen()
            peer = await listener.greeted()
            await until(lambda: routes_of(a).dialed)
            await listener.stop_listening()
            peer.close()
            await until(lambda: len(lines(caplog, f"{listener.address} cannot be reached: ")) == 2)


async def test_a_refusal_is_logged_once_on_both_sides(caplog: pytest.LogCaptureFixture) -> None:
    """Nodes keep redialing after a SIZE_MISMATCH, since one may be reconfigured, but each logs it only once."""
    async with node(node_id="one") as one, node(one, node_id="two", size=5) as two:
        await failures(two, 4)
        assert len(lines(caplog, "refuses this node", "SIZE_MISMATCH")) == 1
        assert len(lines(caplog, "closing the connection", "SIZE_MISMATCH")) == 1


async def test_a_seed_that_ends_every_connection_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """A seed that closes connections without a handshake, as a TLS server might, is logged only once."""

    async def close(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    with StreamServer(close) as server:
        async with node(f"127.0.0.1:{server.port}", node_id="a") as a:
            await failures(a, 3)
            said = lines(caplog, "closed the connection without a hello: check that a node listens there")
            assert len(said) == 1
            with pytest.raises(TimeoutError, match="without a hello"):
                await a.wait_ready(0)


@pytest.mark.real_time
async def test_protocol_errors_are_logged_once_even_if_the_peer_reconnects(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """PAYLOAD-2, VALUE-2, MSG-8, ERROR-1, FRAME-6, FRAME-8, HELLO-3."""
    caplog.set_level(logging.INFO)
    boot = b"x" * 16
    async with client(node_id="a", trusted_modules=()) as a:
        await a.spawn(Echo, name="echo")
        await a.spawn(Odd, name="odd")
        for _ in range(3):
            async with peer_of(a, boot_id=boot) as peer:
                unknown = msgpack.ExtType(1, msgpack.packb(["shop:Order", {}]))
                peer.say(p.ACTOR_MSG, "echo", unknown)
                peer.say(p.PING, "", {"id": "no number"})
                peer.say(200)
                peer.say(p.ERROR, "", {"code": "BAD_PAYLOAD", "rule": "FRAME-5", "text": "yours"})
                assert (await peer.ask("odd", "object"))["code"] == "BAD_REPLY"
                peer.send(b"\x01\x00")
                peer.writer.write_eof()
                await peer.refused()
            async with peer_of(a, greet=False) as stranger:
                stranger.send(encode_frame(p.PING, "", b"\xc0"))
                assert await stranger.refused() == "HELLO_EXPECTED"
    for words in (
        ["shop:Order", "was dropped"],
        ["node peer: ", "BAD_PAYLOAD"],
        ["frame type 200"],
        ["node peer reported: yours"],
        ["actor odd", "of node peer", "that cannot be sent"],
        ["ended after 2 of at least 7 bytes"],
        ["closing the connection with 127.0.0.1: ", "HELLO_EXPECTED"],
    ):
        assert len(lines(caplog, *words)) == 1, words
    assert len(lines(caplog, "accepted node peer")) == 3, "each reconnect is logged"


async def test_a_peer_that_reconnects_for_ever_does_not_fill_the_log(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the first few connects and disconnects of a flapping peer are logged."""
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(mesh_module, "FLAPS_MAX", 2)
    async with client(node_id="a") as a:
        for _ in range(5):
            async with peer_of(a, boot_id=b"x" * 16):
                pass
            await until(lambda: not a.peers)
    assert len(lines(caplog, "accepted node peer")) == 2
    assert len(lines(caplog, "lost node peer")) == 2


async def test_actors_with_the_same_name_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """A name that exists on several nodes is logged once, however often it is looked up."""
    async with client(node_id="a") as a, client(a, node_id="b") as b, client(a, node_id="c") as c:
        for each in (a, b):
            await each.spawn(Echo, name="echo")
        await until(lambda: len(routes_of(c).dialed) == 2)
        for _ in range(3):
            await c.lookup("echo")
    assert len(lines(caplog, "several nodes have an actor named 'echo': a, b")) == 1


async def test_a_node_outside_the_cluster_is_logged_once_by_each_node(
    caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    """ERROR-4, FORM-7: Repeated Raft requests from a node that is not a member do not flood the log."""
    raft: dict[str, Any] = {"lane": "raft", "member": True, "expected_size": 1}
    async with cluster(1) as (only,), peer_of(only, **raft) as peer:
        request = {"term": 9, "seq": 1, "prev_log_index": 0, "prev_log_term": 0, "leader_commit": 0}
        for _ in range(5):
            peer.say(p.APPEND_ENTRIES_REQ, "peer", {**request, "entries": []})
            assert await peer.ask("nobody", 1)
        boot = peer.boot_id
        peer.close()
        await until(lambda: not only.peers)
        async with peer_of(only, boot_id=boot, **raft) as again:
            again.store_id = peer.store_id
            again.say(p.APPEND_ENTRIES_REQ, "peer", {**request, "entries": []})
            assert (await again.error())[0] == "NOT_A_MEMBER"  # on another connection
    assert 1 <= len(lines(caplog, "rejected a request from", "NOT_A_MEMBER")) <= 2

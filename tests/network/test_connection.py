"""`Connection`, with a transport that records its calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from casty.errors import NodeUnreachableError, ProtocolError
from casty.network.address_book import Dial
from casty.network.connection import Connection
from casty.network.send_queue import (
    BACKLOG_MAX,
    CONGESTED_AT,
    DISCONNECT_AT,
    DISCONNECT_SECONDS,
    HIGH_WATER,
    ITERATION_BYTES_MAX,
    STALL_SECONDS,
)
from casty.node.address import Address
from casty.wire.frames import Frame, encode_frame
from tests.cluster.harness import within
from tests.support import until_it_waits

OUT = Dial(Address("host", 1), "actor")


class Transport(asyncio.Transport):
    """A transport that keeps all bytes until `takes` is called."""

    def __init__(self, connection: Connection, **extra: object) -> None:
        super().__init__(extra)
        self.connection = connection
        self.writes: list[bytes] = []
        self.unsent = 0
        self.reads = True
        self.keeps = True
        self.ended = ""
        connection.connection_made(self)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high == HIGH_WATER

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self.keeps:
            self.writes.append(bytes(data))
        self.unsent += len(data)
        if self.unsent > HIGH_WATER:
            self.connection.pause_writing()

    def takes(self, count: int) -> None:
        """The kernel has room for so much more."""
        self.unsent -= count
        if self.unsent < HIGH_WATER // 4:
            self.connection.resume_writing()

    def get_write_buffer_size(self) -> int:
        return self.unsent

    def pause_reading(self) -> None:
        self.reads = False

    def resume_reading(self) -> None:
        self.reads = True

    def is_closing(self) -> bool:
        return bool(self.ended)

    def close(self) -> None:
        self.ended = self.ended or "closed"

    def abort(self) -> None:
        self.ended = "aborted"


class Owner:
    """Records the events of connections."""

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.events: list[str] = []
        self.on_frame: Callable[[Connection, Frame], None] = lambda connection, frame: None

    def connection_started(self, connection: Connection) -> None:
        self.events.append("made")

    def frame_received(self, connection: Connection, frame: Frame) -> None:
        self.frames.append(frame)
        self.on_frame(connection, frame)

    def close_with_error(self, connection: Connection, fault: ProtocolError) -> None:
        self.events.append(fault.code)
        connection.close()

    def frame_truncated(self, connection: Connection, what: str) -> None:
        self.events.append(what)

    def peer_stalled(self, connection: Connection) -> None:
        self.events.append("unread")

    def connection_ended(self, connection: Connection) -> None:
        self.events.append("lost")


def arrive(connection: Connection, data: bytes) -> None:
    """As a loop brings it: piece by piece, each in the connection's buffer."""
    while data:
        room = connection.get_buffer(-1)
        size = min(len(room), len(data))
        room[:size] = data[:size]
        connection.buffer_updated(size)
        data = data[size:]


def connected(dial: Dial | None = None) -> tuple[Connection, Transport, Owner]:
    """A fresh connection, which was accepted unless it has a `dial`."""
    owner = Owner()
    connection = Connection(owner, dial)
    return connection, Transport(connection), owner


async def test_frames_of_one_iteration_are_sent_in_one_write() -> None:
    """Architecture §8: in order; `flush` does not wait for the end of the loop iteration."""
    connection, transport, _ = connected()
    for number in range(5):
        connection.send(b"%d" % number)
    assert transport.writes == []
    assert connection.out.backlog == 5
    await asyncio.sleep(0)
    assert transport.writes == [b"01234"]
    connection.send(b"a")
    connection.out.flush()
    connection.send(b"b")
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert transport.writes == [b"01234", b"a", b"b"]


async def test_many_bytes_are_written_before_the_end_of_the_iteration() -> None:
    """MSG-10: otherwise a sender that never waits would fill the memory."""
    connection, transport, _ = connected(OUT)
    enough = [connection.out.has_queued_enough]
    connection.send(bytes(ITERATION_BYTES_MAX))
    assert [*enough, connection.out.has_queued_enough] == [False, True]
    connection.send(bytes(HIGH_WATER))
    assert [len(data) for data in transport.writes] == [HIGH_WATER + ITERATION_BYTES_MAX]
    seen = [(connection.out.is_paused, connection.out.is_congested)]
    while connection.out.backlog < CONGESTED_AT:
        connection.send(bytes(HIGH_WATER))
    assert [*seen, (connection.out.is_paused, connection.out.is_congested)] == [(True, False), (True, True)]


async def test_senders_wait_in_order_until_the_peer_reads_or_is_gone() -> None:
    """MSG-2, MSG-10: a sender that stops waiting has sent nothing."""
    connection, transport, _ = connected()

    def waiting(data: bytes) -> asyncio.Task[None]:
        return asyncio.create_task(connection.out.wait_writable(lambda: connection.send(data)))

    connection.send(bytes(2 * HIGH_WATER))
    ending = asyncio.create_task(connection.closed())
    first, second, third = (waiting(data) for data in (b"1", b"2", b"3"))
    await asyncio.sleep(0)
    second.cancel()
    await asyncio.sleep(0)
    assert (connection.out.is_busy, first.done(), len(transport.writes)) == (True, False, 1)
    transport.takes(2 * HIGH_WATER)
    seen = [connection.out.is_busy]  # or a newcomer would overtake those who wait
    await within(asyncio.gather(first, third))
    assert transport.writes[1:] == [b"13"]
    assert [*seen, connection.out.is_busy] == [True, False]
    connection.send(bytes(2 * HIGH_WATER))
    late = waiting(b"late")
    await asyncio.sleep(0)
    assert not ending.done()
    connection.connection_lost(OSError("gone"))
    with pytest.raises(NodeUnreachableError, match="closed before the message was sent"):
        await within(late)
    await within(ending)
    assert connection.out.backlog == 2 * HIGH_WATER + len(b"13")  # the transport's own


async def test_waiting_senders_let_other_tasks_run() -> None:
    """MSG-6, MSG-10: each loop iteration sends a little, and not more than the peer has room for."""
    connection, transport, _ = connected()
    connection.send(bytes(2 * HIGH_WATER))
    large = [
        asyncio.create_task(connection.out.wait_writable(lambda: connection.send(bytes(HIGH_WATER + 1))))
        for _ in range(2)
    ]
    small = [
        asyncio.create_task(connection.out.wait_writable(lambda: connection.send(bytes(ITERATION_BYTES_MAX))))
        for _ in range(3)
    ]
    await asyncio.sleep(0)
    transport.takes(2 * HIGH_WATER)
    for each in large:
        await within(each)
        await asyncio.sleep(0)
        assert connection.out.backlog == HIGH_WATER + 1
        transport.takes(HIGH_WATER + 1)
    await within(small[0])
    assert not small[1].done()
    await within(asyncio.gather(*small))


async def test_a_waiting_sender_gets_its_own_error() -> None:
    """MSG-10: the next sender continues."""
    connection, transport, _ = connected()

    def fail() -> None:
        raise ValueError("mine")

    connection.send(bytes(2 * HIGH_WATER))
    wrong = asyncio.create_task(connection.out.wait_writable(fail))
    right = asyncio.create_task(connection.out.wait_writable(lambda: connection.send(b"x")))
    await asyncio.sleep(0)
    transport.takes(2 * HIGH_WATER)
    with pytest.raises(ValueError, match="mine"):
        await within(wrong)
    await within(right)
    assert transport.writes[-1] == b"x"


async def test_senders_wait_for_stall_seconds() -> None:
    """MSG-10: if the peer reads nothing for so long, they and all later senders get an error."""
    connection, transport, _ = connected()
    clock, loop = [100.0], asyncio.get_running_loop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: clock[0])
        connection.send(bytes(4 * HIGH_WATER))
        waiting = asyncio.create_task(connection.out.wait_writable(lambda: connection.send(b"x")))
        await asyncio.sleep(0)
        connection.out.check_progress()
        for _ in range(3):
            clock[0] += STALL_SECONDS - 1
            transport.takes(HIGH_WATER)
            connection.out.check_progress()
            await asyncio.sleep(0)
            assert not waiting.done()
        for _ in range(int(STALL_SECONDS)):
            clock[0] += 1
            connection.out.check_progress()
        for each in (waiting, connection.out.wait_writable(lambda: connection.send(b"x"))):
            with pytest.raises(NodeUnreachableError, match="has read nothing for 10 s"):
                await each
        assert not connection.is_closed


async def test_frames_that_have_waited_are_handled_before_the_waiting_senders() -> None:
    """Otherwise each sender would pause the connection again, and a ping would wait for all of them."""
    connection, transport, owner = connected()
    connection.send(bytes(HIGH_WATER + 1))
    arrive(connection, encode_frame(1, "a", b"\xc0"))
    sender = await until_it_waits(connection.out.wait_writable(lambda: connection.send(bytes(HIGH_WATER + 1))))
    assert owner.frames == []
    transport.takes(HIGH_WATER + 1)
    await sender
    assert len(owner.frames) == 1


async def test_a_peer_that_does_not_read_its_answers_is_not_read_from() -> None:
    """MSG-10: frames that have already arrived wait, too, and are handled in order later."""
    connection, transport, owner = connected()
    owner.on_frame = lambda connection, frame: connection.send(bytes(HIGH_WATER + 1))
    connection.accept_frames_up_to(1 << 20)
    arrive(connection, b"".join(encode_frame(1, str(n), b"\xc0") for n in range(3)))
    assert [frame.name for frame in owner.frames] == ["0"]
    assert not transport.reads
    transport.takes(HIGH_WATER + 1)
    await asyncio.sleep(0)
    assert transport.reads is False  # the second answer has filled it again
    transport.takes(HIGH_WATER + 1)
    await asyncio.sleep(0)
    transport.takes(HIGH_WATER + 1)
    assert [frame.name for frame in owner.frames] == ["0", "1", "2"]
    assert transport.reads


async def test_a_node_always_reads_from_a_connection_that_it_dialed() -> None:
    """MSG-10: otherwise two busy nodes could wait for each other for ever."""
    connection, transport, owner = connected(OUT)
    connection.send(bytes(2 * HIGH_WATER))
    connection.out.flush()
    assert connection.out.is_paused
    assert transport.reads
    arrive(connection, encode_frame(1, "x", b"\xc0"))
    assert len(owner.frames) == 1


async def test_too_many_unread_bytes_end_the_connection_unless_the_peer_reads() -> None:
    """MSG-10: answers cannot be dropped. The peer has a short time to read."""
    connection, transport, owner = connected()
    clock, loop = [100.0], asyncio.get_running_loop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: clock[0])
        for _ in range(DISCONNECT_AT // HIGH_WATER + 1):
            connection.send(bytes(HIGH_WATER))
        for _ in range(3):
            clock[0] += DISCONNECT_SECONDS - 0.1
            transport.takes(1)
            connection.send(b"the peer reads")
        assert (transport.ended, owner.events.count("unread")) == ("", 0)
        clock[0] += DISCONNECT_SECONDS
        connection.send(b"one more")
        assert (transport.ended, owner.events.count("unread")) == ("aborted", 1)
        connection.send(b"nothing more")
        assert connection.is_closed


async def test_the_backlog_has_a_limit_even_if_the_peer_reads() -> None:
    """MSG-10: the memory for one peer's answers is bounded."""
    connection, transport, _ = connected()
    transport.keeps = False
    for _ in range(BACKLOG_MAX // (4 * HIGH_WATER)):
        connection.send(bytes(4 * HIGH_WATER))
    assert transport.ended == ""
    connection.send(b"one more")
    assert transport.ended == "aborted"


async def test_bytes_that_arrive_while_the_connection_is_held_wait_and_are_bounded() -> None:
    """HELLO-7."""
    connection, transport, owner = connected()
    connection.hold()
    arrive(connection, encode_frame(1, "a", b"\xc0"))
    reads = [transport.reads]
    arrive(connection, encode_frame(1, "b", bytes(4089))[:4096])
    assert [*reads, transport.reads] == [True, False]  # at first its end is to be noticed
    assert owner.frames == []
    connection.accept_frames_up_to(1 << 20)
    connection.release()
    await asyncio.sleep(0)
    assert transport.reads
    assert owner.frames[0].name == "a"


async def test_a_wrong_frame_closes_the_connection_after_the_good_frames_before_it() -> None:
    """FRAME-3, ERROR-2."""
    connection, transport, owner = connected()
    arrive(connection, encode_frame(1, "a", b"\xc0") + b"\x01\x00\x01\xff\x00\x00\x00\x00" + b"more")
    assert [frame.name for frame in owner.frames] == ["a"]
    assert owner.events == ["made", "BAD_NAME"]
    assert transport.ended == "closed"
    arrive(connection, encode_frame(1, "b", b"\xc0"))
    assert len(owner.frames) == 1


async def test_close_sends_queued_frames_and_then_waits_a_short_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """ERROR-2: a peer that does not read does not keep the connection open."""
    monkeypatch.setattr("casty.network.connection.LINGER_SECONDS", 0.01)
    connection, transport, _ = connected()
    connection.is_open = True
    connection.send(b"last")
    connection.close()
    connection.close()
    connection.send(b"too late")
    assert transport.writes == [b"last"]
    assert (transport.ended, connection.is_open) == ("closed", False)
    async with asyncio.timeout(10):
        while transport.ended != "aborted":
            await asyncio.sleep(0.001)


async def test_owner_is_notified_of_close_once() -> None:
    """`disown` reports the end at once; the later event of the transport changes nothing."""
    connection, transport, owner = connected()
    connection.disown()
    assert owner.events == ["made", "lost"]
    assert (transport.ended, connection.lost) == ("aborted", True)
    connection.connection_lost(None)
    connection.resume_writing()
    assert owner.events == ["made", "lost"]


async def test_the_end_of_the_stream_inside_a_frame_is_reported() -> None:
    """FRAME-8."""
    connection, _, owner = connected()
    arrive(connection, b"\x01\x00")
    assert not connection.eof_received()
    assert "ended after 2 of at least 7 bytes" in owner.events[-1]


async def test_progress_in_sending_is_a_sign_of_life() -> None:
    """PEER-9: only if bytes were waiting. Bytes that leave at once prove nothing."""
    connection, transport, _ = connected()
    connection.heard_at = -100.0
    connection.send(b"ping")
    connection.out.flush()
    transport.takes(4)
    connection.out.check_progress()
    assert connection.heard_at == -100.0
    connection.send(bytes(1000))
    connection.out.flush()
    connection.out.check_progress()
    connection.out.check_progress()
    assert connection.heard_at == -100.0
    transport.takes(10)
    connection.out.check_progress()
    assert connection.heard_at > 0


async def test_a_connection_without_a_socket_has_no_addresses() -> None:
    """It may be asked before the connection is made, and the system may not know the addresses."""
    owner = Owner()
    connection, other = Connection(owner), Connection(owner, OUT)
    assert (connection.peer_host, connection.certificate, connection.out.backlog) == ("", None, 0)
    assert repr(connection) == "<Connection from ? not open>"
    assert not connection.is_other_end_of(other)
    connection.close()
    connection.abort()
    connection.hold()
    connection.release()
    Transport(other, peername=("host", 1), sockname=("here", 2), peercert={"a": 1})
    assert (other.peer_host, other.certificate) == ("host", {"a": 1})
    assert repr(other) == "<Connection to host not open>"
    mirror = Connection(owner)
    Transport(mirror, peername=("here", 2), sockname=("host", 1))
    assert mirror.is_other_end_of(other)
    assert not other.is_other_end_of(other)
    nameless = Connection(owner)
    Transport(nameless)
    assert nameless.peer_host == ""
    assert not nameless.is_other_end_of(nameless)
    assert cast("Any", nameless).certificate is None


async def test_nothing_is_written_to_a_broken_socket() -> None:
    """Otherwise asyncio logs "socket.send() raised exception." until it has called `connection_lost`."""
    connection, transport, _ = connected()
    transport.abort()
    connection.send(b"late", flush=True)
    assert transport.writes == []
    assert not connection.out.has_left(connection.out.queued_bytes)

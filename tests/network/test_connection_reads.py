"""`Connection`, when several frames arrive together: one buffer, and one write for all answers."""

import asyncio

from casty.network.connection import BATCH_MAX, FRAMES_MAX, HELLO_BYTES_MAX, READ_BYTES, Connection
from casty.network.send_queue import FLUSH_FRAMES
from casty.wire.frames import Frame, encode_frame
from tests.network.test_connection import OUTBOUND, connected, feed


async def test_frames_of_any_size_are_copied_out_of_the_buffer() -> None:
    """FRAME-2: Reusing the receive buffer does not change a frame that was already delivered."""
    connection, _, owner = connected()
    assert len(connection.get_buffer(-1)) == HELLO_BYTES_MAX
    feed(connection, encode_frame(1, "first", bytes(1000)))
    connection.accept_frames_up_to(1 << 20)
    assert len(connection.get_buffer(-1)) == READ_BYTES
    expected = [Frame(1, str(n), bytes([n]) * size) for n, size in enumerate((0, 1, 70_000, 5, 200_000))]
    feed(connection, b"".join(encode_frame(*frame) for frame in expected))
    assert owner.frames[1:] == expected


async def test_answers_to_frames_of_one_read_are_sent_in_one_write() -> None:
    """Replies to the frames of one read are written together, in the same loop iteration."""
    connection, transport, owner = connected()
    owner.on_frame = lambda connection, frame: connection.send(frame.name.encode())
    feed(connection, b"".join(encode_frame(1, str(n), b"\xc0") for n in range(3)))
    assert transport.writes == [b"012"]
    connection.send(b"later")
    assert transport.writes == [b"012"]
    await asyncio.sleep(0)
    assert transport.writes == [b"012", b"later"]


async def test_replies_are_flushed_periodically_while_a_large_read_is_handled() -> None:
    """Replies are flushed every `FLUSH_FRAMES` frames, so the peer need not wait for the last one."""
    connection, transport, owner = connected()
    seen: list[int] = []

    def answer(connection: Connection, frame: Frame) -> None:
        connection.send(b"x")
        seen.append(len(transport.writes))

    owner.on_frame = answer
    feed(connection, encode_frame(1, "a", b"\xc0") * (2 * FLUSH_FRAMES + 1))
    assert (len(seen), transport.reading) == (FRAMES_MAX, False)  # MSG-10: other connections come first
    await asyncio.sleep(0)
    assert transport.reading
    assert seen == [*(0,) * (FLUSH_FRAMES - 1), *(1,) * FLUSH_FRAMES, 2, 2]
    assert [len(data) for data in transport.writes] == [FLUSH_FRAMES, FLUSH_FRAMES, 1]


async def test_a_frame_knows_whether_it_arrived_alone() -> None:
    """`is_single` is true only for a frame that was alone in its read, whose reply is sent immediately."""
    connection, _, owner = connected()
    alone: list[bool] = []
    owner.on_frame = lambda connection, frame: alone.append(connection.is_single)
    frame = encode_frame(1, "a", b"\xc0")
    for data in (frame, frame * 2, frame + frame[:3], frame[3:]):
        feed(connection, data)
        alone.append(connection.is_single)
    assert alone == [True, False, False, False, False, False, False, True, False]


async def test_immediate_send_flushes_earlier_queued_frames_first() -> None:
    """MSG-2: No frame overtakes another."""
    connection, transport, _ = connected(OUTBOUND)
    connection.send(b"a")
    connection.send(b"b", flush=True)
    assert transport.writes == [b"ab"]
    await asyncio.sleep(0)
    assert transport.writes == [b"ab"]


async def test_number_of_frames_handled_per_batch_is_limited() -> None:
    """MSG-10: Batches are small, so that their replies soon reveal whether the peer is reading."""
    connection, _, owner = connected()
    ends: list[bool] = []
    owner.on_frame = lambda connection, frame: ends.append(connection.ends_batch)
    feed(connection, encode_frame(1, "a", b"\xc0") * (BATCH_MAX + 2))
    assert ends == [*(False,) * (BATCH_MAX - 1), True, False, True]
    feed(connection, encode_frame(1, "a", b"\xc0"))
    assert ends[-1] is True

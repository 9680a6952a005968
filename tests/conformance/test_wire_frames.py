"""Frames are parsed however the stream is split (FRAME-2), and rejected by header alone (FRAME-4)."""

import tracemalloc
from itertools import pairwise

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from conformance.wire.frame import Frame, FrameError, FrameReader

FRAMES = [Frame(17, b"", b"\x82"), Frame(1, "zähler".encode(), b""), Frame(200, b"x" * 300, b"y" * 70_000)]
STREAM = b"".join(frame.encode() for frame in FRAMES)


def read(reader: FrameReader) -> list[Frame]:
    return list(iter(reader.next_frame, None))


def test_encoded_frame_matches_the_specified_layout() -> None:
    """[FRAME-1] An encoded frame matches the specified layout byte for byte."""
    frame = Frame(17, b"ab", b"\xc0")
    assert frame.encode() == bytes.fromhex("11 0002 6162 00000001 c0")
    assert (frame.size, frame.payload_start, frame.kind) == (10, 9, "PING")
    assert Frame(200, b"", b"").kind == "type 200"


@pytest.mark.parametrize("frame", [Frame(256, b"", b""), Frame(-1, b"", b""), Frame(1, b"n" * 65_536, b"")])
def test_frame_that_fits_no_layout_is_not_encoded(frame: Frame) -> None:
    """A frame may hold arbitrary bytes, but its type and lengths must fit in their header fields."""
    with pytest.raises(ValueError, match="a frame holds a u8, and lengths of a u16 and a u32"):
        frame.encode()


@given(st.lists(st.integers(0, len(STREAM)), max_size=8))
@example([*range(400)])  # each byte of each header
def test_a_stream_may_be_cut_anywhere(cuts: list[int]) -> None:
    reader, found = FrameReader(), list[Frame]()
    for start, end in pairwise([0, *sorted(cuts), len(STREAM)]):
        reader.feed(STREAM[start:end])
        found += read(reader)
        assert reader.offset == sum(frame.size for frame in found)
        assert reader.rest == STREAM[reader.offset : end]
    assert found == FRAMES


@pytest.mark.parametrize(
    ("hex", "limit", "needed", "got"),
    [
        ("01 ffff", 65_541, 3, "a name of 65,535 bytes"),
        ("01 0001 61 ffffffff", 1 << 24, 8, "a frame of 4,294,967,303 bytes"),
        ("01 0001 61 0000000b", 18, 8, "a frame of 19 bytes"),
    ],
)
def test_oversized_frame_is_rejected_from_its_header(hex: str, limit: int, needed: int, got: str) -> None:
    """The limit includes the header and name, and the error comes with the first byte that reveals
    the excess.
    """
    data, reader = bytes.fromhex(hex), FrameReader(limit)
    good = Frame(17, b"", b"\xc0")
    reader.feed(good.encode() + data[: needed - 1])
    assert read(reader) == [good]
    reader.feed(data[needed - 1 : needed])
    for _ in range(2):  # The error repeats, because the start of the next frame is unknown.
        with pytest.raises(FrameError) as caught:
            reader.next_frame()
        assert (caught.value.code, caught.value.rule, caught.value.offset) == ("FRAME_TOO_LARGE", "FRAME-4", 8)
        assert caught.value.got == got
    assert reader.rest == data[:needed]
    assert str(caught.value) == (
        f"stream offset 8: expected a frame of at most {limit:,} bytes, got {got} (FRAME_TOO_LARGE, FRAME-4)"
    )


def test_frame_at_the_size_limit_is_read_and_the_limit_can_be_raised() -> None:
    """A frame reader's limit is inclusive and can change between frames, as it does after a handshake."""
    small, large = Frame(1, b"a", b"b" * 10), Frame(1, b"a", b"b" * 11)
    reader = FrameReader(small.size)
    reader.feed(small.encode())
    assert reader.next_frame() == small
    reader.limit = large.size
    reader.feed(large.encode())
    assert reader.next_frame() == large


def test_declared_length_allocates_no_memory() -> None:
    """The reader neither allocates a declared length in advance, nor retains the frames it has returned."""
    reader = FrameReader()
    tracemalloc.start()
    try:
        reader.feed(bytes.fromhex("01 0001 61 00fffff8") + b"x" * 100)
        assert reader.next_frame() is None
        many = Frame(17, b"", b"z" * 1000)
        other = FrameReader()
        for _ in range(3000):
            other.feed(many.encode())
            assert other.next_frame() == many
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1_000_000

"""Fuzzing with mutated golden frames: only documented errors escape, and what decodes round-trips (X-11).

To replay a failing seed and print its bytes, run:

    python -m tests.wire.test_fuzz SEED
"""

import random
import sys
from collections.abc import Callable

import pytest

from casty.errors import ProtocolError, SerializationError
from casty.wire.frames import Frame, FrameDecoder
from casty.wire.messages import Heartbeat, Peers, WireMessage
from tests.support import SEEDS_FACTOR, seeds
from tests.wire.nodes import Node, frame_of, new_node
from tests.wire.orders import orders_registry
from tests.wire.test_vectors import encode, undecodable
from tests.wire.vectors import INVALID, VALID, wire_of

SEEDS_PER_BLOCK = 10_000 if SEEDS_FACTOR > 1 else 4_000
INTERESTING = bytes(
    (0x00, 0x01, 0x7F, 0x80, 0x81, 0x90, 0x91, 0xA0, 0xC0, 0xC1, 0xC4, 0xC7, 0xC9, 0xCB, 0xCF, 0xD3)
)
INTERESTING += bytes((0xD4, 0xD6, 0xD8, 0xD9, 0xDC, 0xDD, 0xDF, 0xE0, 0xFF))
FRAMES = [wire for wire in map(wire_of, VALID * 4 + INVALID) if len(wire) < 2000]


def mutant(rng: random.Random) -> bytes:
    """Return one or more golden frames with a few bytes changed, inserted, deleted or duplicated."""
    data = bytearray(rng.choice(FRAMES))
    for _ in range(rng.choice((1, 1, 1, 2, 3, 8))):
        at = rng.randrange(len(data) + 1)
        match rng.randrange(6):
            case 0:
                data[at : at + 1] = bytes([rng.randrange(256)])
            case 1:
                data[at : at + 1] = bytes([rng.choice(INTERESTING)])
            case 2:
                data[at:at] = bytes([rng.choice(INTERESTING)]) * rng.choice((1, 1, 4, 300))
            case 3:
                del data[at : at + rng.choice((1, 2, 5))]
            case 4:
                data[at:at] = data[rng.randrange(len(data) + 1) :][: rng.randrange(40)]
            case _:
                data += rng.choice(FRAMES)
    return with_fixed_length(rng, data)


def with_fixed_length(rng: random.Random, data: bytearray) -> bytes:
    """Usually repair the frame's payload length, so that the mutation reaches the payload decoder."""
    if rng.random() < 0.8 and len(data) >= 7:
        payload_start = 7 + int.from_bytes(data[1:3])
        if payload_start <= len(data):
            data[payload_start - 4 : payload_start] = (len(data) - payload_start).to_bytes(4)
    return bytes(data)


def try_out(node: Node, data: bytes, rng: random.Random) -> int:
    """Decode a stream as a node would, and return the number of frames that were valid."""
    decoder = FrameDecoder(100_000)
    decoded = 0
    for piece in (data[: (cut := rng.randrange(len(data) + 1))], data[cut:]):
        decoder.receive_data(piece)
        while (frame := next_frame(decoder)) is not None:
            decoded += try_frame(node, frame)
    decoder.receive_eof()
    return decoded


def next_frame(decoder: FrameDecoder) -> Frame | None:
    try:
        return decoder.next_frame()
    except ProtocolError:
        return None


def try_frame(node: Node, frame: Frame) -> bool:
    """Decode a frame both as a hello and as a later frame, and return whether either succeeded.

    Assert that each decoded message survives another round trip.
    """
    decoded = False
    for decode in (node.messages.decode_hello, node.messages.decode):
        message = decode_or_fault(decode, frame)
        if isinstance(message, ProtocolError):
            assert message.code and message.rule and len(message.text) < 1000
            continue
        decoded = True
        if undecodable(message) is None and not isinstance(message, Heartbeat | Peers):
            other = frame_of(encode(node, message, frame.name))
            twin = decode(other)
            # NaN is not equal to itself, so fall back to comparing the bytes.
            assert twin == message or frame_of(encode(node, twin, frame.name)) == other
    return decoded


def decode_or_fault(decode: Callable[[Frame], WireMessage], frame: Frame) -> WireMessage | ProtocolError:
    try:
        return decode(frame)
    except ProtocolError as fault:
        return fault


@pytest.mark.extended
@seeds(2, "block")
@pytest.mark.slow_except("0")
def test_mutated_frames_raise_what_is_documented_and_nothing_else(block: int) -> None:
    """[ERROR-3] [PAYLOAD-*] [VALUE-*] Whatever a peer sends, the decoder returns a message or raises a
    documented error.
    """
    node = new_node(orders_registry())
    decoded = 0
    for seed in range(block * SEEDS_PER_BLOCK, (block + 1) * SEEDS_PER_BLOCK):
        rng = random.Random(seed)
        data = mutant(rng)
        try:
            decoded += try_out(node, data, rng)
        except Exception as error:
            command = f"python -m tests.wire.test_fuzz {seed}"
            pytest.fail(f"{type(error).__name__}: {error}\nreplay it with: {command}\nbytes: {data.hex()}")
    assert decoded > SEEDS_PER_BLOCK // 20  # Otherwise the mutations were too destructive to test much.


def test_random_bytes_are_values_or_errors() -> None:
    """[VALUE-1] [VALUE-4] Random bytes without a frame either decode to a value or raise
    `SerializationError`.
    """
    codec = new_node(orders_registry()).values
    decoded = 0
    for seed in range(3000):
        rng = random.Random(seed)
        data = bytes(
            rng.choice(INTERESTING) if rng.random() < 0.5 else rng.randrange(256)
            for _ in range(rng.randrange(60))
        )
        try:
            value = codec.decode(data)
        except SerializationError:
            continue
        again = codec.decode(codec.encode(value))
        assert again == value or repr(again) == repr(value), seed
        decoded += 1
    assert decoded > 10


def main() -> None:
    seed = int(sys.argv[1])
    rng = random.Random(seed)
    data = mutant(rng)
    print(f"seed {seed}: {len(data)} bytes: {data.hex()}")
    print("frames decoded:", try_out(new_node(orders_registry()), data, rng))


if __name__ == "__main__":
    main()

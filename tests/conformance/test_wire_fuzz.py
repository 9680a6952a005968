"""Whatever arrives, the codec answers with a message or a `PayloadError`, in little stack and memory."""

import re
import sys
import tracemalloc
from typing import Any

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from conformance._protocol import TYPE_NAMES
from conformance.wire.describe import hexdump, summary, tree
from conformance.wire.frame import Frame, FrameError, FrameReader
from conformance.wire.message import (
    PayloadError,
    Server,
    check,
    decode,
    decode_configuration,
    encode,
    encode_configuration,
)
from conformance.wire.msgpack_reader import PackedError, TooDeep, read
from conformance.wire.value import pack
from tests.conformance.golden import INVALID, VALID, wire_of
from tests.conformance.strategies import examples

WIRES = [wire_of(vector) for vector in VALID + INVALID if len(vector["wire"]) < 2_000]
PIECES = st.binary(max_size=60) | st.sampled_from(
    [bytes([first]) for first in range(0x80, 0x100)] + [bytes.fromhex("ddffffffff"), b"\xa2id", b"\xa4term"]
)
PAYLOADS = st.lists(PIECES, max_size=12).map(b"".join)


def answered(frame: Frame, first: bool | None) -> None:
    """Run every decoder and formatter on a frame, and assert that their results are consistent."""
    problems = check(frame, first=first)
    for problem in problems:
        assert 0 <= problem.start <= problem.end <= frame.size
        assert "^" in hexdump(frame.encode(), problem.start, problem.end, problem.path)
    if problems:
        with pytest.raises(PayloadError, match=re.escape(str(problems[0]))):
            decode(frame, first=first)
    else:
        message = decode(frame, first=first)
        assert summary(message).isprintable()
        assert decode(encode(message), first=first).fields.keys() == message.fields.keys()
    assert all(0 <= line.start <= line.end <= frame.size for line in tree(frame))


@pytest.mark.extended
@examples(400)
@given(
    st.sampled_from([*TYPE_NAMES, 0, 200]),
    st.binary(max_size=8),
    PAYLOADS,
    st.sampled_from([None, False, True]),
)
def test_any_payload_decodes_or_raises_a_documented_error(
    type: int, name: bytes, payload: bytes, first: bool | None
) -> None:
    answered(Frame(type, name, payload), first)


@pytest.mark.extended
@examples(400)
@given(
    st.sampled_from(WIRES),
    st.lists(st.tuples(st.integers(0, 2000), st.integers(0, 255)), max_size=3),
    st.data(),
)
def test_mutated_vector_decodes_or_raises_a_documented_error(
    wire: bytes, changes: list[tuple[int, int]], data: st.DataObject
) -> None:
    """A vector with some bytes overwritten either decodes or raises a documented error."""
    changed = bytearray(wire)
    for at, byte in changes:
        changed[at % len(changed)] = byte
    reader = FrameReader()
    reader.feed(bytes(changed))
    try:
        frame = reader.next_frame()
    except FrameError:
        return
    if frame:
        answered(frame, data.draw(st.sampled_from([None, False, True])))


@given(PAYLOADS)
@example(encode_configuration(bytes(16), [Server("n1", bytes(16))]))
@example(pack({"cluster_id": bytes(16), "voters": [], "outgoing": [], "learners": [], "newcomers": []}))
def test_any_configuration_decodes_or_raises_a_documented_error(data: bytes) -> None:
    """Random bytes are never a valid configuration, so the examples add one with a voter and one without."""
    try:
        configuration = decode_configuration(data)
    except PayloadError:
        return
    assert configuration.voters


@pytest.mark.extended
@examples(1000)
@given(PAYLOADS)
@example(b"\xc1")
@example(b"")
@example(bytes.fromhex("de0001"))
def test_decoder_agrees_with_an_independent_msgpack_reader(data: bytes) -> None:
    """The reference is msgpack's `skip`, which checks only the structure, not UTF-8 or the nesting depth."""
    unpacker = msgpack.Unpacker()
    unpacker.feed(data)
    try:
        unpacker.skip()
        whole = unpacker.tell() == len(data)
    except msgpack.OutOfData, msgpack.FormatError, msgpack.StackError:
        whole = False
    assert whole in possible_answers(data)


def possible_answers(data: bytes) -> tuple[bool, ...]:
    """Return whether `data` is exactly one msgpack value, or both answers if decoding stopped too early to
    know.
    """
    try:
        read(data)
    except TooDeep:
        return True, False
    except PackedError as error:
        return (True, False) if error.rule == "PAYLOAD-4" else (False,)
    return (True,)


def nested(levels: int) -> Any:
    """Return a value with `levels` levels of alternating lists and maps."""
    value: Any = []
    for level in range(levels - 1):
        value = [value] if level % 2 else {"x": value}
    return value


@pytest.mark.parametrize(
    "payload", [pack(nested(256)), b"\x91" * 100_000, b"\x81\xa0" * 100_000, b"\xc7\xff\x03" * 90]
)
def test_decoding_nested_values_does_not_recurse(payload: bytes) -> None:
    """Decoding has only 30 stack frames here, which would be too few if it recursed at each level."""
    before, depth = sys.getrecursionlimit(), 0
    frame: Any = sys._getframe()
    while frame:
        depth, frame = depth + 1, frame.f_back
    sys.setrecursionlimit(depth + 30)
    try:
        problems = check(Frame(1, b"echo", payload))
        lines = tree(Frame(1, b"echo", payload))
    finally:
        sys.setrecursionlimit(before)
    assert bool(problems) == (payload[0] != 0x81 or payload[1] == 0xA0)
    assert lines


@pytest.mark.parametrize(
    "payload",
    [
        bytes.fromhex("dd ffffffff"),
        bytes.fromhex("df 7fffffff") + b"\xc0" * 1000,
        b"".join(b"\xdd" + (5 * left).to_bytes(4) for left in range(200, 0, -1)),
        bytes.fromhex("c6 ffffffff"),
        bytes.fromhex("c9 ffffffff 03"),
    ],
)
def test_declared_length_allocates_no_memory(payload: bytes) -> None:
    """PAYLOAD-6."""
    frame = Frame(1, b"echo", payload)
    tracemalloc.start()
    try:
        [problem] = check(frame)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (problem.rule, problem.code) == ("PAYLOAD-6", "BAD_PAYLOAD")
    assert peak < 500_000


def test_nested_data_is_not_copied_at_each_level() -> None:
    """Decoding a megabyte inside a hundred tuples does not use a hundred megabytes."""
    value: Any = bytes(1_000_000)
    for _ in range(100):
        value = (value,)
    frame = Frame(1, b"echo", pack(value))
    tracemalloc.start()
    try:
        assert check(frame) == []
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 5_000_000

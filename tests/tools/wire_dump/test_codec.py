"""Tests of converting frames to JSON and back, using the golden vectors and invalid JSON."""

import io
import json
import sys

import pytest

from conformance.wire.message import check
from tests.conformance.golden import INVALID, VALID, Vector, id_of, wire_of
from tests.support import for_each
from tests.tools.wire_dump.packets import frame_events
from tests.tools.wire_dump.running import Tool
from wire_dump.errors import JsonError
from wire_dump.json_frames import frame_object, frame_of
from wire_dump.read.sources import Kind

CANONICAL = [vector for vector in VALID if vector["canonical"] and len(wire_of(vector)) < 1 << 20]


@for_each("vector", CANONICAL, ids=id_of)
def test_every_canonical_vector_comes_back_from_json_byte_for_byte(vector: Vector) -> None:
    """Each canonical vector survives a round trip through JSON, and that JSON matches the vector's own."""
    wire = wire_of(vector)
    [event] = frame_events(wire, kind=Kind.RAW)
    found = frame_object(event.frame)
    assert frame_of(json.loads(json.dumps(found))).encode() == wire
    written = vector["frame"]
    if "$msgpack" not in json.dumps(written["payload"]):
        assert found["payload"] == written["payload"]


def test_the_vectors_have_every_type() -> None:
    """The vectors used for the round trip cover the frame types from 1 to 19, except 9 to 11."""
    kinds = {vector["frame"]["type"] for vector in CANONICAL}
    assert kinds >= set(range(1, 20)) - {9, 10, 11}


@pytest.mark.extended
@for_each("vector", INVALID, ids=id_of)
def test_invalid_vectors_keep_their_error_or_their_bytes(vector: Vector) -> None:
    """A round trip through JSON does not change whether a frame passes validation."""
    found = frame_events(wire_of(vector), kind=Kind.RAW)
    assert found or vector["stage"] == "frame"
    for event in found:
        again = frame_of(json.loads(json.dumps(frame_object(event.frame))))
        assert bool(check(again)) == bool(check(event.frame))


INVALID_INPUTS = {
    "[]": "expected an object",
    '{"type": "VOTE"}': "type: expected one of",
    '{"type": 256}': "type: expected one of",
    '{"type": true}': "type: expected one of",
    '{"type": 1, "name": 5}': "name: expected a string",
    '{"type": 1, "name": {"$bin": 5}}': "name.$bin: expected hex digits",
    '{"type": 1, "payload": {"$bin": "abc"}}': "payload.$bin: expected hex digits",
    '{"type": 1, "payload": {"a": [{"$int": "1.5"}]}}': "payload.a[0].$int: expected an integer in a string",
    '{"type": 1, "payload": {"$f64": "abc"}}': "payload.$f64: expected a float",
    '{"type": 1, "payload": {"$map": [[1]]}}': "payload.$map[0]: expected [key, value]",
    '{"type": 1, "payload": {"$ext": {"code": 300, "body": 1}}}': "payload.$ext: expected {code: -128 to 127",
    '{"type": 1, "payload": {"$what": 1}}': "payload.$what: expected one of $bin",
    '{"type": 1, "payload": 18446744073709551616}': "payload: expected an integer from -2^63",
    '{"type": 1, "payload": "\\ud800"}': "payload: expected text without surrogates",
    '{"type": 1, "name": "\\ud800"}': "name: expected text without surrogates",
}


@pytest.mark.parametrize("text", INVALID_INPUTS)
def test_wrong_json_is_reported_with_its_path(text: str) -> None:
    """The error for JSON that is not a frame gives the path of the bad value and what was expected."""
    with pytest.raises(JsonError) as error:
        frame_of(json.loads(text))
    assert INVALID_INPUTS[text] in str(error.value)


def test_a_name_too_long_is_refused() -> None:
    """A frame's name cannot exceed 65,535 bytes, because its length field has 16 bits."""
    with pytest.raises(JsonError, match="65,535"):
        frame_of({"type": 1, "name": "x" * 65_536})


def test_encode_writes_hex_and_names_the_rules_that_a_frame_breaks(tool: Tool) -> None:
    """`encode` still prints an invalid frame, because testers need a way to build one."""
    whole = '{"type": "PING", "name": "", "payload": {"id": 0, "pong": false}}'
    assert tool("encode", whole) == (0, "1100000000000b82a2696400a4706f6e67c2\n", "")
    status, out, err = tool("encode", whole.replace("false", "0"))
    assert (status, out) == (1, "1100000000000b82a2696400a4706f6e6700\n")
    assert "PING.pong: expected true or false, got 0" in err
    status, out, err = tool("encode", '{"type": PING}')
    assert (status, out) == (64, "")
    assert err.splitlines()[-1].endswith("^") and "column 10" in err
    assert tool("encode", "[" * 100_000)[0] == 64


def test_the_exit_status_of_decode(tool: Tool) -> None:
    """`decode` exits with status 0 for valid frames, 1 for an invalid frame, and 2 for unreadable bytes."""
    status, out, _ = tool("decode", "11 00 00", "00 00 00 0b82a2696400a4706f6e67c2")
    assert status == 0
    assert "pong = false" in out
    assert tool("decode", "1100000000000b82a2696400a4706f6e67c0")[0] == 1
    assert tool("decode", "110000")[0] == 2
    status, out, _ = tool("decode", "11000000 0g")
    assert status == 2
    assert "'0g' in line 1, column 10" in out


@pytest.mark.parametrize(
    ("text", "explanation"),
    [
        ('[\n  {"type": "PING"}\n]\n', "got a JSON array. Pass one object per line"),
        ('[{"type": "PING"}]\n', "got a JSON array. Pass one object per line"),
        ('{\n  "type": "PING"\n}\n', "line 1: not JSON"),
    ],
)
def test_encode_explains_input_that_is_not_one_object_per_line(
    text: str, explanation: str, tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    result = tool("encode", "-")
    assert (result.status, result.out) == (64, "")
    assert explanation in result.err

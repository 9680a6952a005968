"""The library decodes every golden vector to the expected value (F-01, F-12 … F-15, M-10, X-05)."""

from typing import Any

import pytest

from casty.base import _protocol as p
from casty.errors import ProtocolError, SerializationError, UnknownTypeError
from casty.network.handshake import check_hello
from casty.node.endpoint import Identity
from casty.raft.types import NodeId, StoreId
from casty.wire.frames import Frame, FrameDecoder
from casty.wire.messages import (
    ActorMessage,
    AskRequest,
    AskResponse,
    Hello,
    Undecodable,
    WireMessage,
)
from casty.wire.plain_frames import plain_frames
from tests.support import for_each
from tests.wire.nodes import Node, frame_of, new_node
from tests.wire.orders import orders_registry
from tests.wire.vectors import INVALID, VALID, Vector, id_of, plain, unpacked, wire_of

ME = Identity(NodeId("me"), StoreId(bytes(16)), bytes(16), "casty", 3, member=True)
"""The identity of the node that receives the hellos."""


@pytest.fixture(scope="module")
def node() -> Node:
    return new_node(orders_registry())


def decoder_for(vector: Vector) -> FrameDecoder:
    return FrameDecoder(vector.get("limit", p.FRAME_BYTES_MAX))


def decode(node: Node, vector: Vector, frame: Frame) -> WireMessage:
    return node.messages.decode_hello(frame) if vector.get("form") == "hello" else node.messages.decode(frame)


def encode(node: Node, message: Any, sender: str) -> bytes:
    if type(message).__module__ == "casty.raft.messages":
        return node.messages.encode_raft(sender, message)
    data = node.messages.encode(message)
    has_value = data[0] in (p.ACTOR_MSG, p.ASK_REQ, p.ASK_RES)
    return plain_frames(data, p.FRAME_BYTES_MAX) if has_value else data


def undecodable(message: WireMessage) -> SerializationError | None:
    """Return the error that prevented decoding the user's value in a message, or None."""
    match message:
        case ActorMessage(message=Undecodable(error)) | AskRequest(message=Undecodable(error)):
            return error
        case AskResponse(value=Undecodable(error)):
            return error
        case _:
            return None


@for_each("vector", VALID, ids=id_of)
def test_a_valid_vector_is_read_as_its_json_says(vector: Vector, node: Node) -> None:
    """[FRAME-1] [FRAME-2] [FRAME-4] The frame is decoded whole, however many pieces it arrives in."""
    decoder = decoder_for(vector)
    for chunk in vector.get("chunks", [vector["wire"]]):
        assert decoder.next_frame() is None
        decoder.receive_data(bytes.fromhex(chunk))
    frame = decoder.next_frame()
    assert frame is not None
    assert decoder.next_frame() is None
    said = vector["frame"]
    assert (frame.type, frame.name) == (said["type"], said["name"])
    if "$raw" in (said["payload"] if isinstance(said["payload"], dict) else ()):
        assert frame.payload.hex() == said["payload"]["$raw"]
    else:
        assert repr(unpacked(frame.payload)) == repr(plain(said["payload"]))
    assert undecodable(decode(node, vector, frame)) is None


@for_each("vector", [vector for vector in VALID if vector["canonical"]], ids=id_of)
def test_a_canonical_vector_is_written_byte_for_byte(vector: Vector, node: Node) -> None:
    """[PAYLOAD-7] The encoder uses the shortest formats, and writes fields in the order of the
    specification.
    """
    frame = whole_frame(vector)
    message = decode(node, vector, frame)
    assert encode(node, message, frame.name).hex() == vector["wire"]


@for_each(
    "vector",
    # A heartbeat's payload is ignored, so it has no canonical form.
    [each for each in VALID if not each["canonical"] and each["frame"]["type"] != p.HEARTBEAT],
    ids=id_of,
)
def test_a_vector_that_is_not_canonical_means_what_its_canonical_form_means(vector: Vector, node: Node) -> None:
    """[PAYLOAD-1] [PAYLOAD-3] [PAYLOAD-7] The choice of msgpack formats and the order of fields do not affect
    the meaning.
    """
    frame = whole_frame(vector)
    message = decode(node, vector, frame)
    again = encode(node, message, frame.name)
    assert again.hex() != vector["wire"]
    assert decode(node, vector, frame_of(again)) == message


@for_each("vector", INVALID, ids=id_of)
def test_an_invalid_vector_fails_at_its_stage_with_one_of_its_codes(vector: Vector, node: Node) -> None:
    """[FRAME-3] … [FRAME-8] [PAYLOAD-1] … [PAYLOAD-6] [VALUE-2] … [VALUE-4] Each invalid vector is refused, and
    for the reason that it specifies.
    """
    decoder = decoder_for(vector)
    decoder.receive_data(wire_of(vector))
    if vector["stage"] == "frame" and "UNKNOWN_FRAME_TYPE" not in vector["error"]:
        fails_as_a_frame(vector, decoder)
        return
    code = what_is_wrong(node, vector, whole_frame(vector))
    assert code is not None
    assert not vector["error"] or code in vector["error"]  # The list is empty if no error is sent.
    closes = p.ERROR_CLOSES.get(code, False) or vector.get("form") == "hello"
    assert closes == (vector["connection"] == "close")


def what_is_wrong(node: Node, vector: Vector, frame: Frame) -> str | None:
    """Return the error code for a frame or for the user's value in it, or None if both are valid."""
    try:
        message = decode(node, vector, frame)
        error = undecodable(message)
        if isinstance(message, Hello) and (rejection := check_hello(message, ME, None)) is not None:
            return rejection.code
    except ProtocolError as fault:
        return fault.code
    if error is None:
        return None
    return "UNKNOWN_TYPE" if isinstance(error, UnknownTypeError) else "BAD_MESSAGE"


def fails_as_a_frame(vector: Vector, decoder: FrameDecoder) -> None:
    assert vector["connection"] == "close"
    if not vector["error"]:
        assert decoder.next_frame() is None
        assert decoder.receive_eof() is not None
        return
    for _ in range(2):
        with pytest.raises(ProtocolError) as caught:
            decoder.next_frame()
        assert caught.value.code in vector["error"]
        assert p.ERROR_CLOSES[caught.value.code]
    assert decoder.receive_eof() is None


def whole_frame(vector: Vector) -> Frame:
    decoder = decoder_for(vector)
    decoder.receive_data(wire_of(vector))
    frame = decoder.next_frame()
    assert frame is not None
    return frame

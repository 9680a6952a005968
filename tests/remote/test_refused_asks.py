"""Asks with an invalid payload are answered if their id can be read (MSG-3, PAYLOAD-6)."""

import msgpack
import pytest

from casty.base import _protocol as p
from casty.errors import SerializationError
from casty.wire.frames import Frame, encode_frame
from tests.cluster.actors import Echo
from tests.cluster.harness import client
from tests.remote.inside import messaging_of
from tests.support.peers import peer_of
from tests.wire.nodes import new_node


def nested(levels: int) -> object:
    value: object = None
    for _ in range(levels):
        value = [value]
    return value


@pytest.mark.parametrize(
    "message", [msgpack.packb(nested(256)), b"\x91" * 5000 + b"\xc0", b"\xdd\xff\xff\xff\xff"]
)
async def test_too_deeply_nested_ask_gets_an_error_frame_and_a_response(message: bytes) -> None:
    """MSG-3, PAYLOAD-6: The node sends both an ERROR and an ASK_RES, and keeps the connection open."""
    async with client(node_id="a") as a:
        await a.spawn(Echo, name="echo")
        async with peer_of(a) as speaker:
            speaker.send(encode_frame(p.ASK_REQ, "echo", b"\x82\xa2id\x07\xa7message" + message))
            assert (await speaker.error())[1] == "PAYLOAD-6"
            answer = (await speaker.answer(7)).payload
            assert (answer["code"], answer["error_type"]) == ("BAD_MESSAGE", "SerializationError")
            assert (await speaker.ask("echo", 1, 8))["value"] == 1


@pytest.mark.parametrize(
    ("payload", "number"),
    [
        (b"\x82\xa2id\xcf" + b"\xff" * 8 + b"\xa7message" + b"\x91" * 300, 2**64 - 1),
        (b"\x82\xa7message\x90\xa2id\x05", 5),
        (b"\x82\xa7message" + b"\x91" * 5000 + b"\xa2id\x05", None),
        (b"\x82\xa2id\xa1x\xa7message" + b"\x91" * 300, None),
        (b"\x82\xa2id\xc4\xff" + bytes(255) + b"\xa7message\xc0", None),
        (b"\x81\xa2id", None),
        (b"\xdf\xff\xff\xff\xff\x01\x02", None),
        (b"\x91\x01", None),
        (b"", None),
    ],
)
def test_the_id_is_read_without_decoding_the_payload(payload: bytes, number: int | None) -> None:
    """MSG-3, PAYLOAD-6: Reading an ask's id neither recurses nor allocates the sizes that the
    payload claims.
    """
    assert new_node().messages.ask_id(Frame(p.ASK_REQ, "echo", payload)) == number


def test_ask_id_is_none_for_frames_that_are_not_asks() -> None:
    """MSG-3."""
    assert new_node().messages.ask_id(Frame(p.LOOKUP_REQ, "echo", b"\x81\xa2id\x05")) is None


async def test_an_ask_nested_too_deep_is_not_sent() -> None:
    """PAYLOAD-6: The caller gets a SerializationError immediately."""
    async with client(node_id="a") as a:
        await a.spawn(Echo, name="echo")
        async with client(a, node_id="b") as b:
            echo = await b.lookup("echo")
            assert await echo.ask(nested(255)) == nested(255)
            with pytest.raises(SerializationError, match="nested deeper than 256 levels"):
                await echo.ask(nested(256))
            assert len(messaging_of(b).asks) == 0

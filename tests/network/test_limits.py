"""The networking limits of `spec/protocol.toml`, tested at each limit and just above it.

Other modules test the remaining limits: `pending_hellos_max` in `test_hello`, `peers_max` in
`test_address_book`, `depth_max` in `test_refused_asks`, and batch and chunk sizes in `test_address` and
`test_restarts`. The conformance cases D-34, D-35, D-42 and D-43 test the hello and ping limits.
"""

import msgpack
import pytest

from casty import ActorNotFoundError, MessageTooLargeError
from casty.base import _protocol as p
from casty.network import address_book as book
from casty.network import connection as connection
from casty.network import liveness
from casty.network import mesh as mesh
from casty.network.roles import ANY_ROLE
from casty.raft.options import Options
from casty.raft.types import NodeId
from casty.wire.frames import encode_frame
from tests.cluster.actors import Echo
from tests.cluster.harness import client, pair
from tests.remote.inside import messaging_of
from tests.support.peers import frame, peer_of


def test_the_limits_of_the_code_match_the_specification() -> None:
    """Constants that the library defines under its own names equal those in `protocol.toml`."""
    assert p.HELLO_BYTES_MAX == connection.HELLO_BYTES_MAX
    assert p.HELLO_SECONDS_MAX == mesh.HELLO_SECONDS
    assert p.PING_IDLE_SECONDS == liveness.PING_SECONDS
    assert p.PING_DEAD_SECONDS == liveness.DEAD_SECONDS
    assert p.PEERS_MAX == book.PEERS_MAX
    assert Options(expected_size=1).stalled_ms_max == p.STALLED_DISK_SECONDS * 1000


LIMIT = 64 << 10


async def test_a_frame_of_the_limit_is_accepted_and_one_byte_more_is_not() -> None:
    """FRAME-4: `frame_bytes_max` includes the header and the name, and the header alone reveals a violation."""
    async with client(node_id="a", max_frame_size=LIMIT) as a:
        await a.spawn(Echo, name="echo")
        async with peer_of(a) as speaker:
            empty = len(frame(p.ASK_REQ, "echo", {"id": 1, "message": bytes(60_000)})) - 60_000
            largest = frame(p.ASK_REQ, "echo", {"id": 1, "message": bytes(LIMIT - empty)})
            assert len(largest) == LIMIT
            speaker.send(largest)
            assert len((await speaker.answer(1)).payload["value"]) == LIMIT - empty
            header = encode_frame(p.ASK_REQ, "echo", b"")[:-4] + (LIMIT - 11 + 1).to_bytes(4, "big")
            speaker.send(header)
            assert await speaker.refused() == "FRAME_TOO_LARGE"


async def test_message_at_the_size_limit_is_sent_and_one_byte_more_is_not() -> None:
    """The sender enforces `frame_bytes_max` by raising `MessageTooLargeError`."""
    async with pair(max_frame_size=LIMIT) as (a, b):
        await a.spawn(Echo, name="echo")
        ref = b.ref("echo", node="a")
        with pytest.raises(MessageTooLargeError) as refused:
            await ref.ask(bytes(LIMIT - 8))
        over = int(str(refused.value).split(" of ")[1].split(" bytes")[0].replace(",", "")) - LIMIT + 8
        assert len(await ref.ask(bytes(LIMIT - over))) == LIMIT - over
        with pytest.raises(MessageTooLargeError, match="65,537 bytes; the limit is 65,536"):
            await ref.ask(bytes(LIMIT - over + 1))


async def test_an_actors_name_has_a_limit_and_longer_ones_are_found_nowhere() -> None:
    """MSG-11 (conformance F-08): An actor name has at most 255 bytes, so a ref with a longer name reaches no
    actor.
    """
    async with pair() as (a, b):
        longest = "é" * 127 + "x"
        await a.spawn(Echo, name=longest)
        assert await (await b.lookup(longest)).ask(1) == 1
        with pytest.raises(ValueError, match="256 bytes"):
            await a.spawn(Echo, name=longest + "x")
        with pytest.raises(ValueError, match="256 bytes"):
            b.ref(longest + "x", node="a")
        # Refs that another implementation has sent:
        with pytest.raises(ActorNotFoundError):
            await messaging_of(b).ref(NodeId("a"), "x" * 65_535, ANY_ROLE).ask(1)
        with pytest.raises(MessageTooLargeError):
            await messaging_of(b).ref(NodeId("a"), "x" * 65_536, ANY_ROLE).ask(1)
        assert await b.ref(longest, node="a").ask(2) == 2


@pytest.mark.parametrize("number", [p.NUMBER_MAX, (1 << 64) - 1])
async def test_timeouts_and_request_ids_are_accepted_up_to_their_maximum(number: int) -> None:
    """PAYLOAD-3: A timeout is an unsigned 63-bit integer, and a request id an unsigned 64-bit integer."""
    async with client(node_id="a") as a:
        await a.spawn(Echo, name="echo")
        async with peer_of(a) as speaker:
            assert (await speaker.ask("echo", 1, (1 << 64) - 1))["id"] == (1 << 64) - 1
            speaker.say(p.ASK_REQ, "echo", {"id": 1, "timeout_ms": number, "message": number})
            if number == p.NUMBER_MAX:
                assert (await speaker.answer(1)).payload["value"] == number
            else:
                assert await speaker.error() == ("BAD_PAYLOAD", "PAYLOAD-3")
            speaker.send(encode_frame(p.PING, "", msgpack.packb({"id": 1 << 63, "pong": False})))
            assert (await speaker.next()).payload == {"id": 1 << 63, "pong": True}

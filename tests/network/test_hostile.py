"""Peers that send invalid data: the node refuses it, and continues to serve others (spec ERROR-3)."""

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator
from typing import Any

import msgpack
import pytest

from casty import DistributedActorSystem
from casty.base import _protocol as p
from casty.wire.frames import encode_frame
from tests.cluster.actors import Echo, Point
from tests.cluster.harness import cluster, within
from tests.network.inside import node_of
from tests.raft_host.inside import core_of
from tests.support.peers import Peer, frame, peer_of


@contextlib.asynccontextmanager
async def healthy_node(**options: Any) -> AsyncIterator[tuple[DistributedActorSystem, Peer]]:
    """Start a one-node cluster with an actor and a well-behaved peer. On exit, check that both still work."""
    async with cluster(1, **options) as (system,):
        await system.spawn(Echo, name="echo")
        async with peer_of(system, "good") as good:
            term = core_of(system).status().term
            yield system, good
            assert (await good.ask("echo", "well", 99))["value"] == "well"
            assert await system.append_command("well")
            assert node_of(system).failure.error is None
            assert core_of(system).status().term == term


@pytest.mark.event_loops
@pytest.mark.parametrize("seed", range(12))
async def test_random_bytes_do_no_harm(seed: int) -> None:
    """ERROR-3 (conformance X-01): The peer sends noise and corrupted frames, both before and after
    its hello.
    """
    rng = random.Random(seed)
    async with healthy_node() as (system, _):
        for _ in range(8):
            greeted = rng.random() < 0.7
            async with peer_of(system, "hostile", greet=greeted, lane=rng.choice(["actor", "raft"])) as peer:
                for _ in range(rng.randrange(1, 20)):
                    peer.send(_random_frame(rng))
                await asyncio.sleep(0)
                with contextlib.suppress(ConnectionError):
                    await within(peer.writer.drain())


def _random_frame(rng: random.Random) -> bytes:
    if rng.random() < 0.1:
        return rng.randbytes(rng.randrange(1, 200))
    kind = rng.choice([*range(20), 200])
    name = rng.choice(["hostile", "echo", "", "x"])
    payload = _random_value(rng, 3) if rng.random() < 0.5 else _plausible_payload(rng, kind)
    data = bytearray(frame(kind, name, payload))
    if rng.random() < 0.2:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    return bytes(data)


def _plausible_payload(rng: random.Random, kind: int) -> object:
    """Return a payload with most field names of the frame type, and random values."""
    shape = p.SHAPES.get(p.TYPE_NAMES.get(kind, ""), ())
    return {field.name: _random_value(rng, 2) for field in shape if rng.random() < 0.9}


def _random_value(rng: random.Random, depth: int) -> Any:
    scalars = [None, True, 0, 1, -1, 1 << 62, (1 << 64) - 1, 1.5, "", "x", "hostile", b"", bytes(16), bytes(17)]
    if depth == 0 or rng.random() < 0.6:
        return rng.choice(scalars)
    if rng.random() < 0.2:
        return msgpack.ExtType(rng.randrange(20), rng.randbytes(rng.randrange(8)))
    count = rng.randrange(4)
    if rng.random() < 0.5:
        return [_random_value(rng, depth - 1) for _ in range(count)]
    return {rng.choice(["id", "term", "x", "members"]): _random_value(rng, depth - 1) for _ in range(count)}


_TYPES = [2, 3, 5, 6, 7, 8, 12, 13, 14, 15, 17, 18, 19]
"""Frame types that report a bad payload. ERROR is absent, since it is never answered (ERROR-1, case F-21)."""


async def test_wrong_peer_lists_are_refused() -> None:
    """PAYLOAD-2: A second hello is rejected in the same way."""
    async with healthy_node() as (system, _), peer_of(system) as peer:
        for payload in ({}, {"peers": None}, {"peers": [["x"]]}, {"peers": [[1, "x:1"]]}):
            peer.say(p.PEER_LIST, "peer", payload)
            assert (await peer.error())[0] == "BAD_PAYLOAD"
        peer.send(peer.hello())
        assert (await peer.error())[0] == "BAD_PAYLOAD"


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",
        b"\xc0\xc0",
        b"\x91" * 10_000 + b"\xc0",
        b"\x81\xa1x" * 10_000 + b"\xc0",
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\xc9\xff\xff\xff\xff\x01",
        b"\xa2\xff\xff",
    ],
    ids=["empty", "never used", "two values", "deep", "deep map", "array", "map", "bin", "ext", "not utf-8"],
)
async def test_an_invalid_payload_is_refused(payload: bytes) -> None:
    """PAYLOAD-5, PAYLOAD-6 (conformance X-02, X-03): The decoder neither recurses nor allocates memory for
    the sizes that a payload announces.
    """
    async with healthy_node() as (system, _), peer_of(system) as peer:
        for kind in _TYPES if payload == b"\xa2\xff\xff" else (p.ACTOR_MSG, *_TYPES):
            name = "peer" if kind not in (1, 2, 3, 5, 6, 17) else "echo"
            peer.send(encode_frame(kind, name, payload))
            assert (await peer.error())[0] == "BAD_PAYLOAD", kind
        peer.send(encode_frame(p.HEARTBEAT, "any", payload))
        assert (await peer.ask("echo", 1))["value"] == 1


async def test_the_asker_gets_an_error_for_a_value_that_cannot_be_decoded() -> None:
    """VALUE-3, VALUE-4 (conformance X-04, T-03): The connection stays open."""
    async with healthy_node() as (system, _), peer_of(system) as peer:
        system.register_type(Point)

        def dataclass(name: object, fields: object) -> msgpack.ExtType:
            return msgpack.ExtType(1, msgpack.packb([name, fields]))

        point = "tests.cluster.actors:Point"
        wrong: list[tuple[object, str]] = [
            (dataclass("os:system", {"command": "x"}), "UNKNOWN_TYPE"),
            (dataclass(point, {}), "BAD_MESSAGE"),
            (dataclass(point, {1: 2}), "BAD_MESSAGE"),
            (dataclass(point, {"x": 1, "unknown": 2}), "BAD_MESSAGE"),
            (dataclass(1, {}), "BAD_MESSAGE"),
            (msgpack.ExtType(1, b""), "BAD_MESSAGE"),
            (msgpack.ExtType(99, b""), "BAD_MESSAGE"),
            (msgpack.ExtType(13, b""), "BAD_MESSAGE"),
            (msgpack.ExtType(2, msgpack.packb(["n"])), "BAD_MESSAGE"),
            (msgpack.ExtType(12, b"short"), "BAD_MESSAGE"),
        ]
        for number, (value, code) in enumerate(wrong):
            assert (await peer.ask("echo", value, number))["code"] == code, value
            peer.say(p.ACTOR_MSG, "echo", value)
        more = dataclass(point, {"x": 1, "y": 0, "unknown?": msgpack.packb(2)})
        assert (await peer.ask("echo", more, 50))["value"] == msgpack.ExtType(
            1, msgpack.packb([point, {"x": 1, "y": 0}])
        )
        assert system.dead_letter_count == len(wrong)


async def test_unknown_frame_types_are_reported_once_and_skipped(caplog: pytest.LogCaptureFixture) -> None:
    """FRAME-6, FRAME-7 (conformance F-09): Each unknown type gets one ERROR frame and one log line."""
    async with healthy_node() as (system, _), peer_of(system) as peer:
        for kind in (0, 10, 11, 200, 255, 0, 200):
            peer.send(encode_frame(kind, "é", b"anything"))
        for _ in range(3):
            peer.send(encode_frame(p.HEARTBEAT, "any", b"\xc1"))
        for _ in range(5):
            assert await peer.error() == ("UNKNOWN_FRAME_TYPE", "FRAME-6")
        peer.say(p.LOOKUP_REQ, "echo", {"id": 1})
        assert (await peer.next()).payload["found"] is True
    assert caplog.text.count("frame type 200") == 1


async def test_an_error_frame_is_logged_escaped_and_not_answered(caplog: pytest.LogCaptureFixture) -> None:
    """ERROR-1."""
    with caplog.at_level(logging.WARNING):
        async with healthy_node() as (system, _), peer_of(system) as peer:
            peer.say(p.ERROR, "", {"code": "X" * 1000, "rule": "\n", "text": "one\ntwo\x1b[31m" + "y" * 5000})
            assert await peer.ask("nobody", 1)
    line = next(record.getMessage() for record in caplog.records if "reported" in record.getMessage())
    assert "one\\ntwo\\x1b[31m" in line
    assert "\n" not in line
    assert len(line) < 1000

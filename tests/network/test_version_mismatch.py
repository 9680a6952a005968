"""A node refuses a peer whose log format or request format is incompatible with its own."""

import asyncio

import msgpack
import pytest

import casty
from casty import HandshakeError
from casty.base import _protocol as p
from casty.wire.messages import UPGRADE_ADVICE
from tests.cluster.harness import BOUND, CLUSTER, cluster, node, within
from tests.support.peers import Listener, Peer, peer_of

INCOMPATIBLE_MEMBER = {"peers": [], "commands": msgpack.packb([["$leases", "$replicas"], {}])}


async def refusal_of(peer: Peer) -> tuple[str, str, str]:
    said = await peer.next_of(p.ERROR)
    return said.payload["code"], said.payload["rule"], said.payload["text"]


async def test_an_incompatible_member_is_refused_and_the_cluster_does_not_form() -> None:
    """PEER-16."""
    async with node(size=2, node_id="new") as new, peer_of(new, "old", greet=False) as old:
        old.send(old.hello(member=True, expected_size=2, lane="raft"))
        old.say(p.PEER_LIST, "old", INCOMPATIBLE_MEMBER)
        text = f"node old writes an older log format. {UPGRADE_ADVICE}"
        assert await refusal_of(old) == ("VERSION_MISMATCH", "PEER-16", text)
        await old.refused()
        assert new.members == ()


async def test_wait_ready_fails_if_the_seed_has_an_incompatible_log_format() -> None:
    """PEER-16, HELLO-4: The seed's hello is accepted, but its peer list reveals an incompatible log format,
    so `wait_ready` raises `HandshakeError`.
    """
    async with Listener() as seed, node(seed.address, size=2, node_id="new") as new:
        ready = asyncio.create_task(new.wait_ready(BOUND))
        old = await seed.greeted("old", member=True, expected_size=2)
        old.say(p.PEER_LIST, "old", INCOMPATIBLE_MEMBER)
        with pytest.raises(HandshakeError, match="node old writes an older log format"):
            await ready


async def test_the_log_service_refuses_an_unknown_operation() -> None:
    """READ-1: The node answers with an error and appends nothing."""
    async with cluster(1) as (new,), peer_of(new, "old") as old:
        before = new.commit_index
        answer = (await old.ask("$log", {"op": "execute", "machine": "$sessions"}))["value"]
        assert answer["code"] == "invalid"
        assert "with their required fields, not 'execute'" in answer["text"]
        assert new.commit_index == before


async def test_a_client_without_a_request_format_is_refused() -> None:
    """CLIENT-3."""
    async with cluster(1) as (new,), peer_of(new, "old", greet=False) as old:
        old.send(old.hello(light=True, without="requests"))
        code, rule, text = await refusal_of(old)
        assert (code, rule) == ("VERSION_MISMATCH", "CLIENT-3")
        assert text.startswith("old uses the request format without a version")


async def test_a_client_refuses_a_member_without_a_request_format() -> None:
    """CLIENT-3."""
    async with Listener() as seed, casty.connect([seed.address], cluster=CLUSTER) as light:
        old = await seed.next()
        await old.next()
        old.send(old.hello(name="old", member=True, light=True, without="requests"))
        with pytest.raises(HandshakeError, match="old uses the request format without a version"):
            await within(light.wait_ready())

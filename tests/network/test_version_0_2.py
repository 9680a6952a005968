"""Casty 0.2 and this version refuse each other with a clear text. The peers send what 0.2.0 sends."""

from __future__ import annotations

import asyncio

import msgpack
import pytest

import casty
from casty import HandshakeError
from casty.base import _protocol as p
from tests.cluster.harness import BOUND, CLUSTER, cluster, node, within
from tests.support.peers import Listener, Peer, peer_of

MEMBER_OF_0_2 = {"peers": [], "commands": msgpack.packb([["$leases", "$replicas"], {}])}


async def refusal_of(peer: Peer) -> tuple[str, str, str]:
    said = await peer.next_of(p.ERROR)
    return said.payload["code"], said.payload["rule"], said.payload["text"]


async def test_a_member_of_0_2_is_refused_and_the_cluster_does_not_form() -> None:
    """PEER-16."""
    async with node(size=2, node_id="new") as new, peer_of(new, "old", greet=False) as old:
        old.send(old.hello(member=True, expected_size=2, lane="raft"))
        old.say(p.PEER_LIST, "old", MEMBER_OF_0_2)
        text = "node old runs Casty 0.2, and cannot share a log with later versions"
        assert await refusal_of(old) == ("VERSION_MISMATCH", "PEER-16", text)
        await old.refused()
        assert new.members == ()


async def test_a_member_whose_seed_runs_0_2_does_not_wait_for_it() -> None:
    """PEER-16, HELLO-4: the hello is accepted, so the refusal comes later than others."""
    async with Listener() as seed, node(seed.address, size=2, node_id="new") as new:
        ready = asyncio.create_task(new.wait_ready(BOUND))
        old = await seed.greeted("old", member=True, expected_size=2)
        old.say(p.PEER_LIST, "old", MEMBER_OF_0_2)
        with pytest.raises(HandshakeError, match=r"node old runs Casty 0\.2"):
            await ready


async def test_a_node_of_0_2_that_is_not_a_member_gets_an_error_for_its_commands() -> None:
    """READ-1: it sends its messages for replicated actors to `$log`. Nothing is appended."""
    async with cluster(1) as (new,), peer_of(new, "old") as old:
        before = new.commit_index
        answer = (await old.ask("$log", {"op": "execute", "machine": "$sessions"}))["value"]
        assert answer["code"] == "invalid"
        assert "if the caller runs Casty 0.2, upgrade it to the cluster's version" in answer["text"]
        assert new.commit_index == before


async def test_a_client_of_0_2_is_refused() -> None:
    """CLIENT-3."""
    async with cluster(1) as (new,), peer_of(new, "old", greet=False) as old:
        old.send(old.hello(light=True))
        code, rule, text = await refusal_of(old)
        assert (code, rule) == ("VERSION_MISMATCH", "CLIENT-3")
        assert text.startswith("old uses the request format of Casty 0.2")


async def test_a_client_refuses_a_member_of_0_2() -> None:
    """CLIENT-3."""
    async with Listener() as seed, casty.connect([seed.address], cluster=CLUSTER) as light:
        old = await seed.next()
        await old.next()
        old.send(old.hello(name="old", member=True, light=True))
        with pytest.raises(HandshakeError, match=r"old uses the request format of Casty 0\.2"):
            await within(light.wait_ready())

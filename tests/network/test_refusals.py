"""`Refusals`: the error that `wait_ready` raises when a node's seeds refuse it."""

import asyncio
from typing import Any

import pytest

from casty import (
    ActorNotFoundError,
    DistributedActorSystem,
    HandshakeError,
    NotExecutedError,
    SystemStoppedError,
)
from casty.base import _protocol as p
from casty.network.handshake import TEXT_MAX, Refusals
from casty.node.address import Address
from tests.cluster.calls.targets import Echo
from tests.cluster.harness import BOUND, client, node, until, within
from tests.network.inside import mesh_of
from tests.raft_host.inside import raft_host_of
from tests.support.peers import Listener, Peer

A = Address("a", 1)
B = Address("b", 2)
C = Address("c", 3)


# What counts as a refusal.


def test_refusal_error_is_raised_only_when_every_seed_has_refused() -> None:
    """A seed that has not answered yet may accept the node."""
    refusals = Refusals([A, B])
    assert refusals.fatal_error() is None
    refusals.record(A, "SIZE_MISMATCH", "three, not five")
    assert refusals.fatal_error() is None
    assert refusals.reasons() == ["a:1 and this node refuse each other: three, not five"]
    refusals.record(B, "CLUSTER_MISMATCH", "another")
    assert str(refusals.fatal_error()) == (
        "a:1 and this node refuse each other: three, not five; b:2 and this node refuse each other: another"
    )
    refusals.forget(A)
    assert refusals.fatal_error() is None
    assert refusals.reasons() == ["b:2 and this node refuse each other: another"]


def test_a_node_without_seeds_has_no_refusal_error() -> None:
    """Refusals by nodes that are not seeds are ignored."""
    refusals = Refusals([])
    refusals.record(C, "SIZE_MISMATCH", "no seed")
    refusals.forget(C)
    assert refusals.fatal_error() is None
    assert refusals.reasons() == []


def test_a_node_that_only_joins_waits_for_seeds_that_form_a_cluster() -> None:
    """HELLO-4: The seeds refuse the node with SIZE_MISMATCH until they have formed the cluster, so that is
    not fatal.
    """
    refusals = Refusals([A], join_only=True)
    refusals.record(A, "SIZE_MISMATCH", "in none yet")
    assert refusals.fatal_error() is None
    refusals.record(A, "CLUSTER_MISMATCH", "another")
    assert refusals.fatal_error() is not None


def test_the_own_address_does_not_count_as_a_seed() -> None:
    """PEER-3: All nodes may be given the same seeds."""
    refusals = Refusals([A, B])
    refusals.record(B, "NODE_ID_IN_USE", "taken")
    refusals.record(A, "SELF_CONNECTION", "it is me")
    assert isinstance(refusals.fatal_error(), HandshakeError)


@pytest.mark.parametrize("code", ["HELLO_TIMEOUT", "BAD_PAYLOAD", "HELLO_EXPECTED", "something else"])
def test_temporary_problems_are_not_refusals(code: str) -> None:
    """Errors that a retry may fix, such as a seed that hangs, are not fatal."""
    refusals = Refusals([A])
    refusals.record(A, code, "nothing decided")
    assert refusals.fatal_error() is None


def test_the_text_of_a_seed_is_shortened_and_escaped() -> None:
    """A seed's error text is sanitized, because it may be printed on a terminal."""
    refusals = Refusals([A])
    refusals.record(A, "SIZE_MISMATCH", "\x1b[2J" + "x" * 10_000)
    fatal_error = str(refusals.fatal_error())
    assert "\\x1b[2Jxxx" in fatal_error
    assert len(fatal_error) < TEXT_MAX + 100


# What `wait_ready` reports.


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (
            {"size": 5},
            "expects a cluster of 5, but node seed expects 3: give all nodes the same expected_cluster_size",
        ),
        ({"cluster": "other"}, "belongs to cluster 'other', node seed to 'test "),
        ({"node_id": "seed"}, "both nodes have the node id seed"),
    ],
    ids=["size", "cluster", "node id"],
)
async def test_a_seed_that_refuses_ends_the_wait_at_once(options: dict[str, Any], words: str) -> None:
    """HELLO-4, HELLO-6: The error quotes the seed's reason."""
    async with node(node_id="seed") as seed, node(seed, **{"node_id": "n", **options}) as refused:
        with pytest.raises(HandshakeError) as raised:
            await within(refused.wait_ready())
        assert str(raised.value).startswith(f"{seed.listen} and this node refuse each other: ")
        assert words in str(raised.value)
        with pytest.raises(HandshakeError):  # the refusal is remembered
            await refused.wait_ready()
        with pytest.raises(TimeoutError) as late:
            await seed.wait_ready(0)  # refusals of inbound peers are not fatal
        expected = (
            "the cluster has not formed within 0 s: 1 of 3 members is connected (seed): start the others and "
            "check their seeds, or correct expected_cluster_size on every node; this node refuses 127."
        )
        assert str(late.value).startswith(expected)


async def test_a_seed_that_this_node_refuses_ends_the_wait_too() -> None:
    """HELLO-4: The wait fails even though the seed may have accepted this node."""
    async with Listener() as listener, node(listener.address, node_id="n") as refused:
        waiting = asyncio.create_task(refused.wait_ready())
        peer = await listener.next()
        await peer.next()
        peer.send(peer.hello(cluster="other"))
        with pytest.raises(HandshakeError, match="node peer belongs to cluster 'other', node n to 'test "):
            await within(waiting)


async def test_calls_that_need_a_leader_say_why_the_cluster_has_not_formed() -> None:
    reason = r"has not formed: 1 of 3 members is connected \(n1\)"
    async with node(node_id="n1") as alone:
        alone.distribute("room", Echo)
        for call in (
            alone.append_command("x", forward=True),
            alone.read_barrier(),
            alone.ref("account/1").ask("x"),
            alone.ref("room/1", Echo).ask("x"),
        ):
            with pytest.raises(NotExecutedError, match=reason):
                await call
        with pytest.raises(ActorNotFoundError, match=reason):
            await alone.singleton("one", Echo).ask("x")


async def test_the_wait_continues_while_one_seed_has_not_answered() -> None:
    """The `TimeoutError` reports the refusals received so far."""
    async with Listener() as absent, node(node_id="seed", size=5) as wrong:
        await absent.stop_listening()
        async with node(wrong, absent.address, node_id="n") as refused:
            await until(mesh_of(refused).refusals.reasons)
            with pytest.raises(TimeoutError) as raised:
                await refused.wait_ready(0.01)
    assert str(raised.value).startswith(
        "the cluster has not formed within 0.01 s: 1 of 3 members is connected (n): "
    )
    assert f"{wrong.listen} and this node refuse each other: node n expects a cluster of 3" in str(raised.value)


async def test_the_seeds_may_contain_the_own_address() -> None:
    """PEER-3: The node's own address is not counted as a seed, even if it advertises a different one."""
    async with Listener() as place, node(node_id="seed", size=5) as wrong:
        await place.stop_listening()
        for advertise in (None, "127.0.0.2:9"):
            seeds = [wrong.listen, place.address]
            async with node(*seeds, node_id="n", port=place.port, advertise=advertise) as refused:
                with pytest.raises(HandshakeError):
                    await within(refused.wait_ready())


async def test_a_corrected_seed_is_accepted() -> None:
    """PEER-2: The node keeps dialing a seed that refused it, and forgets the refusal once it is accepted."""

    async def answer(peer: Peer, listener: Listener) -> None:
        hello = await peer.next()
        if hello.type == p.PEER_LIST:
            peer.send(peer.hello(lane=hello.payload["lane"], address=listener.address, member=True))

    async with Listener() as listener, node(listener.address, node_id="n") as joining:
        waiting = asyncio.create_task(joining.wait_ready())
        first = await listener.next()
        await first.next()
        first.say(p.ERROR, "", {"code": "SIZE_MISMATCH", "rule": "HELLO-4", "text": "five"})
        with pytest.raises(HandshakeError, match="five"):
            await within(waiting)
        await answer(await listener.next(), listener)
        await until(lambda: not mesh_of(joining).refusals.reasons())
        with pytest.raises(TimeoutError, match=r"2 of 3 members are connected \(n, peer\): [^;]*$"):
            await joining.wait_ready(0.01)
        waiting = asyncio.create_task(joining.wait_ready())
        await until(lambda: raft_host_of(joining).readiness.waiters)
        ended = asyncio.create_task(_shut_down(joining))
        with pytest.raises(SystemStoppedError):
            await within(waiting)
        await ended


async def _shut_down(system: DistributedActorSystem) -> None:
    async with asyncio.timeout(BOUND):
        await system.shutdown()


async def test_a_refused_client_cannot_wait_for_readiness() -> None:
    """`wait_ready` raises on a non-member node, because it takes no part in Raft."""
    async with node(node_id="seed") as seed, client(seed, node_id="c", cluster="other") as refused:
        await until(mesh_of(refused).refusals.reasons)
        with pytest.raises(RuntimeError, match="member=True"):
            await refused.wait_ready()

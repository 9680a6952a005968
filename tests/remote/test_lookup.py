"""Lookups: which actor is found, which nodes are asked, and how long it takes."""

import asyncio

import pytest

from casty import ActorNotFoundError, NotSentError
from casty.base import _protocol as p
from casty.remote.lookup import GRACE
from casty.testing import Cluster
from casty.testing.sim.network import Quality
from tests.cluster.actors import Counter, Echo
from tests.cluster.harness import client, free_port, meshed, pair, until, within
from tests.network.inside import mesh_of, routes_of
from tests.remote.inside import messaging_of
from tests.support.peers import Listener


async def test_lookup_prefers_this_node_then_the_smallest_node_id() -> None:
    """MSG-7, [ACTOR-32]."""
    async with pair() as (a, b), client(a, node_id="c") as c:
        await meshed(a, b, c)
        await b.spawn(Counter, name="x")
        await a.spawn(Counter, name="x")
        assert (await c.lookup("x")).node_id == "a"
        assert (await b.lookup("x")).node_id == "b"
        mine = await c.spawn(Counter, name="x")
        assert await c.lookup("x") is mine


async def test_lookup_that_finds_nothing_says_where_it_looked() -> None:
    """The error lists the nodes that were asked, and the failed lookup leaves no request in flight."""
    async with pair() as (a, b):
        await a.spawn(Counter)
        for name in ("x", "@1"):
            with pytest.raises(
                ActorNotFoundError, match=rf"no actor named '{name}' here or on a, after 0\.05 s"
            ):
                await b.lookup(name, timeout=0.05)
        with pytest.raises(ActorNotFoundError, match="the name is not valid Unicode"):
            await within(b.lookup("\ud800", timeout=None))
        assert len(messaging_of(b).lookups.requests) == 0
        assert not messaging_of(b).lookups.open


@pytest.mark.extended
async def test_lookup_names_the_nodes_that_have_not_answered(virtual_time: None) -> None:
    """[ACTOR-32] A node that pauses may have the actor, so the error must not claim that there is none."""
    nodes = Cluster()
    system = await nodes.start(3)
    await nodes.run_on("n2", lambda member: member.spawn(Counter, name="x"))
    nodes.pause("n2")
    with pytest.raises(NotSentError, match="node n2 has not answered the lookup of 'x' in 1 s"):
        await system.lookup("x", timeout=1)
    nodes.pause("n3")
    with pytest.raises(NotSentError, match="the nodes n2, n3 have not answered"):
        await system.lookup("x", timeout=1)
    nodes.resume("n2")
    nodes.resume("n3")
    assert (await system.lookup("x")).node_id == "n2"


async def test_an_answer_counts_although_a_later_request_is_still_in_flight(virtual_time: None) -> None:
    """[ACTOR-32] On a slow link, some repeated request is nearly always unanswered at the timeout."""
    nodes = Cluster()
    system = await nodes.start(1)
    nodes.computers.network.quality = Quality(latency=(0.3, 0.3))
    for timeout in (0.8, 1.0, 1.3, 2.0):
        with pytest.raises(ActorNotFoundError, match="there is no actor named 'x' here or on n1"):
            await system.lookup("x", timeout=timeout)


async def test_a_burst_of_lookups_finds_actors_that_appear_meanwhile() -> None:
    """[ACTOR-32] The lookups share one timer, which must repeat each of them, whenever it began."""
    async with pair() as (a, b):
        lookups = []
        for number in range(200):
            lookups.append(asyncio.create_task(b.lookup(f"s{number}", timeout=20)))
            await asyncio.sleep(0.003)
        refs = [await a.spawn(Counter, name=f"s{number}") for number in range(200)]
        assert await asyncio.gather(*lookups) == refs


async def test_lookup_without_any_other_node_says_why_no_node_is_connected() -> None:
    """The error names the unreachable seed, because that common mistake is otherwise logged only at
    INFO level.
    """
    seed = f"127.0.0.1:{free_port()}"
    async with client(seed, node_id="a") as a:
        await until(lambda: mesh_of(a).refusals.problems() != [])
        reason = "cannot be reached: connection refused"
        with pytest.raises(ActorNotFoundError, match=rf"is connected, .*; {seed} {reason}"):
            await a.lookup("x", timeout=0.05)


async def test_lookup_checks_the_class_here_and_elsewhere() -> None:
    """A lookup raises TypeError if the actor, local or remote, is not of the requested class."""
    async with pair() as (a, b):
        await a.spawn(Counter, name="x")
        for system in (a, b):
            with pytest.raises(
                TypeError, match=r"actor 'x' is a tests\.cluster\.actors:Counter, not a .*:Echo"
            ):
                await system.lookup("x", Echo)
            assert (await system.lookup("x", Counter)).name == "x"


async def test_lookup_asks_nodes_that_connect_while_it_waits() -> None:
    """A pending lookup also asks nodes that connect later, so callers need no retry loop."""
    async with client(node_id="b") as b:
        looking = asyncio.create_task(b.lookup("x", timeout=20))
        await until(lambda: messaging_of(b).lookups.open)
        async with client(b, node_id="a") as a:
            await a.spawn(Counter, name="x")
            assert (await within(looking)).node_id == "a"


async def test_lookup_finds_an_actor_that_is_spawned_while_it_waits() -> None:
    """A pending lookup finds an actor that is spawned later on any node, so the startup order does
    not matter.
    """
    async with pair() as (a, b):
        for home in (a, b):
            name = f"of-{home.node_id}"
            looking = asyncio.create_task(b.lookup(name, Counter, timeout=20))
            await until(lambda: messaging_of(b).lookups.open)
            await until(lambda: not len(messaging_of(b).lookups.requests))  # all nodes have said no
            await home.spawn(Counter, name=name)
            assert (await within(looking)).node_id == home.node_id
            assert len(messaging_of(b).lookups.requests) == 0


async def test_a_lookup_hardly_waits_for_a_slow_node_after_another_has_answered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Once the actor is found, a silent node delays the result by `GRACE` seconds, or until a
    shorter timeout.
    """
    async with Listener() as listener, client(listener.address, node_id="b") as b:
        peer = await listener.greeted("slow")
        async with client(b, node_id="a") as a:
            await meshed(a, b)
            await a.spawn(Counter, name="x")
            begun = asyncio.get_running_loop().time()
            assert (await b.lookup("x", timeout=20)).node_id == "a"
            assert asyncio.get_running_loop().time() - begun == pytest.approx(GRACE, abs=0.02)
            assert len(messaging_of(b).lookups.requests) == 0
            assert (await peer.next()).type == p.LOOKUP_REQ
            assert (await b.lookup("x", timeout=GRACE / 2)).node_id == "a"
    assert "several nodes" not in caplog.text, "a node that is asked twice counts once"


async def test_lookup_stops_waiting_for_a_node_that_disconnects() -> None:
    """A lookup stops waiting for a node that disconnects, and still finds the actor on another node."""
    async with Listener() as listener, client(listener.address, node_id="b") as b:
        peer = await listener.greeted("slow")
        await until(lambda: ("slow", "actor") in routes_of(b).dialed)
        looking = asyncio.create_task(b.lookup("x", timeout=20))
        assert (await peer.next()).type == p.LOOKUP_REQ
        await listener.stop_listening()
        peer.close()
        await until(lambda: not b.peers)
        async with client(b, node_id="a") as a:
            await a.spawn(Counter, name="x")
            assert (await within(looking)).node_id == "a"
            assert len(messaging_of(b).lookups.requests) == 0


async def test_a_node_has_no_default_id_before_its_start() -> None:
    """Refs can be printed and compared before their node has started and derived its id from its address."""
    system = client()
    ref = await system.spawn(Counter, name="x")
    assert system.node_id is None
    assert str(ref) == "x"
    assert ref == await system.lookup("x")
    assert not system.peers
    async with system:
        assert ref.node_id == str(system.listen)
        assert str(ref) == f"x on node {system.listen}"

"""Two processes with one node id: which of them keeps its connections."""

import asyncio

import pytest

from casty.base import _protocol as p
from tests.cluster.harness import accepted, client, node, until
from tests.network.inside import routes_of
from tests.support.peers import frame, peer_of


async def test_new_process_takes_over_the_node_id_of_an_unresponsive_one() -> None:
    """HELLO-7: A restarted node need not wait for its old connection to time out.

    Its early frames are held until the conflict is resolved.
    """
    async with client(node_id="a") as a, peer_of(a) as silent, peer_of(a, greet=False) as newcomer:
        newcomer.send(newcomer.hello(), frame(p.LOOKUP_REQ, "x", {"id": 3}))
        assert (await newcomer.next()).name == "a"
        assert (await newcomer.next()).type == p.PEER_LIST
        assert (await newcomer.next()).payload == {"id": 3, "found": False}
        assert await silent.refused() is None
        assert accepted(a, "peer").hello is not None
        assert not routes_of(a).in_id_conflict


async def test_of_two_new_processes_one_gets_the_node_id() -> None:
    """HELLO-7: The second newcomer is checked against the first, which holds the node id by then."""
    async with client(node_id="a") as a, peer_of(a), peer_of(a, greet=False) as one:
        one.send(one.hello())
        await until(lambda: len(routes_of(a).in_id_conflict) == 1)
        async with peer_of(a, greet=False) as two:
            two.send(two.hello())
            await one.next()
            await one.next()
            answering = asyncio.create_task(one.error())  # no error comes, but this answers pings
            assert await two.refused() == "NODE_ID_IN_USE"
            boots = {
                connection.hello.boot_id
                for connection in routes_of(a).accepted.values()
                if connection.hello is not None
            }
            assert boots == {one.boot_id}
            answering.cancel()


async def test_id_conflicts_do_not_extend_the_handshake_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """HELLO-3: Otherwise, the dead connections of a node in a crash loop would pile up."""
    monkeypatch.setattr("casty.network.handshake.ID_CONFLICT_SECONDS", 2 * p.HELLO_SECONDS_MAX)
    async with client(node_id="a") as a, peer_of(a) as incumbent, peer_of(a, greet=False) as newcomer:
        answering = asyncio.create_task(incumbent.error())  # no error comes, but this answers pings
        newcomer.send(newcomer.hello())
        error = (await newcomer.next_of(p.ERROR)).payload
        assert error["code"] == "HELLO_TIMEOUT"
        assert "another process still claimed" in str(error)
        assert await newcomer.refused() is None
        assert not answering.done()
        answering.cancel()


async def test_a_new_process_that_disconnects_replaces_no_incumbent() -> None:
    """HELLO-7: The incumbent's connection stays open."""
    async with client(node_id="a") as a, peer_of(a) as incumbent:
        async with peer_of(a, greet=False) as newcomer:
            newcomer.send(newcomer.hello())
            assert (await incumbent._frame()) is not None  # a ping: the id conflict has begun
        await until(lambda: not routes_of(a).in_id_conflict)
        assert await incumbent.ask("nobody", 1)


@pytest.mark.parametrize("kind", [4, 7, 8, 12, 13, 14, 15, 18, 19])
async def test_a_frame_with_another_node_id_closes_the_connection(kind: int) -> None:
    """HELLO-8."""
    async with node(node_id="a") as a, peer_of(a) as peer:
        peer.say(kind, "other", {})
        assert await peer.refused() == "IDENTITY_CHANGED"

"""A node that starts from a stale data directory is refused and logs why."""

import asyncio
import logging
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from casty import HandshakeError
from casty.base import _protocol as p
from casty.network.roles import ANY_ROLE
from casty.raft.events import LostData
from casty.raft.types import Index, NodeId, ServerId, StoreId, Term
from tests.cluster.harness import BOUND, cluster, leader_of, node, until, within
from tests.network.inside import routes_of
from tests.raft_host.inside import raft_host_of
from tests.support import logged
from tests.support.peers import Listener, Peer, ReceivedFrame, frame, peer_of

STALE = {
    "code": "STALE_DATA",
    "rule": "HELLO-11",
    "text": "an older copy; put the right one back, or remove it",
}


async def said(**options: Any) -> dict[str, Any]:
    """Start a node with `options`, and return the payload of its hello."""
    async with node(size=3, **options) as n1, peer_of(n1, greet=False) as peer:
        answer = await peer.greet()
        hello: dict[str, Any] = answer.payload
        return hello


@pytest.mark.parametrize("options", [{}, {"member": False}], ids=["in memory", "no member"])
async def test_the_hello_of_a_client_has_no_revision(options: dict[str, Any], tmp_path: Path) -> None:
    """HELLO-10: A client's handshake omits the data revision, because no other node depends on a
    client's data.
    """
    directory = tmp_path if "member" in options else None
    assert not {"revision", "boots"} & (await said(persistence_dir=directory, **options)).keys()


async def refused(n1: Any, store_id: bytes, **hello: Any) -> tuple[str, str] | None:
    """Handshake with `n1` as member n2, and return the rejection's code and text, or None if it is
    accepted.
    """
    async with peer_of(n1, "n2", greet=False) as peer:
        peer.store_id = store_id
        peer.send(peer.hello(member=True, **hello))
        answer = await peer.next()
        return None if answer.type == p.PEER_LIST else (answer.payload["code"], answer.payload["text"])


@pytest.mark.parametrize("keeps", [True, False], ids=["a directory", "in memory"])
async def test_a_stale_copy_is_refused_by_members_that_know_a_higher_revision(
    keeps: bool, tmp_path: Path
) -> None:
    """HELLO-11: Even a member without a data directory refuses the copy, for as long as it runs."""
    store = os.urandom(16)
    async with node(persistence_dir=tmp_path if keeps else None) as n1:
        assert await refused(n1, store, revision=100) is None
        await until(lambda: not routes_of(n1).of(NodeId("n2"), ANY_ROLE))
        code, text = await refused(n1, store, revision=100) or ("", "")
        assert (code, "is stale" in text, "delete this one" in text) == ("STALE_DATA", True, True)
        assert await refused(n1, store, revision=101) is None
        await until(lambda: not routes_of(n1).of(NodeId("n2"), ANY_ROLE))
        assert await refused(n1, os.urandom(16), revision=1) is None
    if keeps:
        async with node(persistence_dir=tmp_path) as n1:
            assert (await refused(n1, store, revision=101) or ("",))[0] == "STALE_DATA"


async def test_the_revisions_of_clients_are_not_compared(tmp_path: Path) -> None:
    """HELLO-11: Members do not depend on a client's data."""
    store = os.urandom(16)
    async with node(persistence_dir=tmp_path) as n1:
        assert await refused(n1, store, revision=100) is None
        await until(lambda: not routes_of(n1).of(NodeId("n2"), ANY_ROLE))
        async with peer_of(n1, "n2", greet=False) as peer:
            peer.store_id = store
            await peer.greet(member=False, revision=1)


async def test_a_node_with_a_stale_copy_continues_and_logs_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """HELLO-11, ERROR-3: The node logs one error for each peer that reports it, and `wait_ready` raises the
    error.
    """
    caplog.set_level(logging.ERROR, logger="casty")
    async with node(persistence_dir=tmp_path) as n1, peer_of(n1, "n2", greet=False) as peer:
        waiting = asyncio.create_task(n1.wait_ready())
        await peer.greet(member=True)
        for _ in range(2):
            peer.send(frame(p.ERROR, "", STALE))
        with pytest.raises(HandshakeError, match="n2 refuses this node's data: an older copy"):
            await within(waiting)
        with pytest.raises(HandshakeError, match="put the right one back, or remove it"):
            await n1.wait_ready(BOUND)
        assert logged(caplog, level=logging.ERROR) == [
            f"{n1.node_id}: n2 refuses this node's data: {STALE['text']}"
        ]
        peer.say(p.PING, "", {"id": 1, "pong": False})
        while (await peer.next()).type != p.PING:
            pass


async def test_dialing_node_reports_that_a_seed_refuses_its_stale_data(tmp_path: Path) -> None:
    """HELLO-1, HELLO-11: If even one seed answers with a stale-data ERROR instead of a hello,
    `wait_ready` raises `HandshakeError`.
    """
    async with (
        Listener() as one,
        Listener() as other,
        node(one.address, other.address, persistence_dir=tmp_path) as n1,
    ):
        peer = await one.next()
        peer.send(frame(p.ERROR, "", STALE))
        with pytest.raises(HandshakeError, match=f"{one.address} refuses this node's data"):
            await n1.wait_ready(BOUND)


async def test_stale_data_reports_from_unknown_peers_and_clients_are_ignored(tmp_path: Path) -> None:
    """HELLO-11: These reports are not trusted, because any process that can connect could send one."""
    async with node(persistence_dir=tmp_path) as n1, peer_of(n1, greet=False) as stranger:
        stranger.send(frame(p.ERROR, "", STALE))
        await stranger.refused()
        async with peer_of(n1, "client") as client:
            client.send(frame(p.ERROR, "", STALE))
            client.say(p.PING, "", {"id": 1, "pong": False})
            while (await client.next()).type != p.PING:
                pass
        with pytest.raises(TimeoutError):
            await n1.wait_ready(0)


async def test_a_member_that_lost_data_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """LEADER-10: All of the member's connections are refused, with one log message.

    Its next boot is checked afresh.
    """
    caplog.set_level(logging.ERROR, logger="casty")
    async with node(persistence_dir=tmp_path) as n1, peer_of(n1, "n2", greet=False) as peer:
        await peer.greet(member=True)
        server = ServerId(NodeId("n2"), StoreId(peer.store_id))
        raft_host_of(n1).stale_data.exclude(LostData(server, peer.boot_id, Index(7), Term(3)))
        assert await peer.refused() == "STALE_DATA"
        (line,) = logged(caplog, level=logging.ERROR)
        assert "node n2 is stale: it acknowledged entry 7 to the leader of term 3" in line
        async with peer_of(n1, "n2", greet=False, boot_id=peer.boot_id) as again:
            again.store_id = peer.store_id
            again.send(again.hello(member=True))
            assert await again.error() == ("STALE_DATA", "HELLO-11")
        assert await refused(n1, peer.store_id) is None


@pytest.mark.extended
async def test_a_cluster_restored_from_one_backup_forms_again(tmp_path: Path) -> None:
    """HELLO-11: All directories were copied while all nodes were stopped, so none is older than another."""
    data, copies = tmp_path / "data", tmp_path / "copies"

    async def served(folder: Path) -> None:
        async with cluster(3, each=lambda number: {"persistence_dir": folder / str(number)}) as nodes:
            leader = await leader_of(nodes)
            assert await within(leader.append_command("x"))

    await served(data)
    shutil.copytree(data, copies)
    await served(data)
    await served(copies)


async def test_node_reports_its_data_revision_at_shutdown(tmp_path: Path) -> None:
    """PEER-11: Peers learn the final revision, because directories are often copied or restored just
    after a shutdown.
    """
    async with node(size=1, persistence_dir=tmp_path) as n1:
        await n1.wait_ready(BOUND)
        async with peer_of(n1, "n2", greet=False) as peer:
            hello = await peer.greet(member=True, expected_size=1)
            # A frame that reached the node after its shutdown would reset the connection.
            await peer.ask("nobody", 1)
            assert await within(n1.append_command("x"))
            await n1.shutdown()
            lists = [said.payload async for said in rest_of(peer) if said.type == p.PEER_LIST]
            assert lists[-1]["revision"] > hello.payload["revision"]


async def rest_of(peer: Peer) -> AsyncIterator[ReceivedFrame]:
    """Yield the frames that a peer receives until its connection closes."""
    while True:
        try:
            yield await peer.next()
        except AssertionError, ConnectionError:
            return

"""A cluster forms wherever and whenever its nodes start, or says why it cannot."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

import casty
from casty.base import _protocol as p
from casty.base import platform
from casty.node.address import Address
from casty.raft.types import NodeId
from casty.testing.sim.process import Host, Process
from tests.cluster.harness import BOUND, CLUSTER, client, cluster, free_port, leader_of, node, until, within
from tests.network.inside import address_book_of
from tests.support.peers import peer_of

LOOPBACK_HOSTS = ["127.0.0.1", "127.0.1.1", "localhost", "::1", "::ffff:127.0.0.1"]
SHARED = "192.0.2.1"
ELSEWHERE = "192.0.2.2"


async def on_machine(address: str, program: Callable[[], Awaitable[None]]) -> None:
    """Run `program` on a new simulated machine, and raise any exception that it raises."""
    here = platform.current()
    assert isinstance(here, Process)
    there = Host(here.host.clock, here.host.interface.network, address, 0, (0.001, 0.01))
    outcome: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def main(process: Process) -> None:
        try:
            await program()
        except Exception as error:
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    there.start(main)
    try:
        await outcome
    finally:
        there.leave()


@pytest.mark.parametrize("loopback", LOOPBACK_HOSTS)
async def test_a_node_elsewhere_reaches_a_peer_that_is_listed_at_loopback(loopback: str) -> None:
    """PEER-22: The third node learns of the second only from the first, which shares the second's machine."""
    seed = f"{SHARED}:8001"

    async def join() -> None:
        async with node(seed, host="0.0.0.0", port=8002, node_id="n3") as third:
            await third.wait_ready(BOUND)

    async def start_two() -> None:
        async with (
            node(host="0.0.0.0", port=8001, node_id="n1"),
            node(seed, host="0.0.0.0", port=8002, node_id="n2", advertise=str(Address(loopback, 8002))),
        ):
            await asyncio.sleep(5)  # a later handshake would tell the second node about the third
            await on_machine(ELSEWHERE, join)

    await on_machine(SHARED, start_two)


async def test_a_client_elsewhere_reaches_a_leader_that_is_listed_at_loopback() -> None:
    """PEER-22: The client's only seed is a follower on the leader's machine."""

    async def connect(port: int) -> None:
        async with casty.connect([f"{SHARED}:{port}"], cluster=CLUSTER) as remote:
            await within(remote.wait_ready())

    async def start_cluster() -> None:
        async with cluster() as nodes:
            leader = await leader_of(nodes)
            follower = next(each for each in nodes if each is not leader)
            await on_machine(ELSEWHERE, lambda: connect(follower.listen.port))

    await on_machine(SHARED, start_cluster)


@pytest.mark.parametrize("loopback", LOOPBACK_HOSTS)
async def test_a_loopback_address_from_the_same_machine_is_kept(loopback: str) -> None:
    """PEER-22: The sender is on the same machine even if it connects through the external address."""
    listed = Address(loopback, 8003)

    async def gossip() -> None:
        async with client(node_id="a", host=SHARED) as a, peer_of(a, "b") as peer:
            peer.say(p.PEER_LIST, "b", {"peers": [["c", str(listed)]]})
            await until(lambda: address_book_of(a).address_of(NodeId("c")) == listed)

    await on_machine(SHARED, gossip)


async def test_a_seed_that_starts_late_or_restarts_is_dialed_within_a_second() -> None:
    """PEER-23: The seed has no seeds of its own, so it waits to be dialed."""
    port = free_port()
    async with client(f"127.0.0.1:{port}", node_id="b"):
        for _ in range(4):
            await asyncio.sleep(30)
            async with client(port=port, node_id="a") as seed:
                await asyncio.sleep(1.1)
                assert "b" in seed.peers


@pytest.mark.parametrize(("size", "count"), [(2, 0), (3, 1)])
async def test_a_member_without_a_cluster_says_why_once(
    caplog: pytest.LogCaptureFixture, size: int, count: int
) -> None:
    """The warning needs no call to `wait_ready`. A non-member node and a stopped member stay silent."""
    async with node(node_id="stopped"):
        pass
    async with node(node_id="a", size=size) as a, node(a, node_id="b", size=size), client(a):
        await asyncio.sleep(7)
        assert "has not formed" not in caplog.text
        await asyncio.sleep(20)
    assert caplog.text.count("has not formed") == 2 * count
    assert caplog.text.count("a: the cluster has not formed: 2 of 3 members are connected (a, b)") == count
    assert caplog.text.count(f"only nodes on this machine can connect to {a.listen}") == count

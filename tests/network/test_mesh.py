"""The mesh: every node connects to every other, also after failures."""

import asyncio
import logging
import socket
import threading
from typing import Any

import pytest

from casty.node.address import Address
from tests.cluster.actors import Echo
from tests.cluster.harness import client, free_port, meshed, until, within
from tests.network.inside import address_book_of, identity_of, routes_of
from tests.support import logged
from tests.support.peers import Listener, peer_of


@pytest.mark.real_time
async def test_one_seed_is_enough_for_a_full_mesh() -> None:
    """PEER-1, PEER-2 (conformance D-08)"""
    async with (
        client(node_id="a") as a,
        client(a, node_id="b") as b,
        client(b, node_id="c") as c,
        client(a, node_id="d") as d,
    ):
        await meshed(a, b, c, d)
        assert dict(a.peers) == {"b": b.listen, "c": c.listen, "d": d.listen}
        assert set(d.peers) == {"a", "b", "c"}


@pytest.mark.real_time
async def test_slow_dns_lookups_do_not_use_the_threads_of_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """PEER-5: Lookups avoid the loop's default executor, because a process waits for those threads at exit."""
    found = socket.getaddrinfo
    answer = threading.Event()

    def slow(host: str, *args: Any, **kwargs: Any) -> Any:
        if host.endswith(".invalid"):
            answer.wait(20.0)
        return found(host, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    try:
        async with client(*(f"n{number}.invalid:1" for number in range(40)), node_id="a") as a:
            async with client(a, f"localhost:{a.listen.port}", node_id="b") as b:
                await meshed(a, b)
            assert await within(asyncio.to_thread(str, 1)) == "1"
            assert not answer.is_set()
    finally:
        answer.set()


async def test_a_node_that_comes_back_on_another_port_is_found_there() -> None:
    """PEER-4: The node's own hello updates its address."""
    async with client(node_id="b") as b:
        boots: list[bytes] = []
        ports: list[int] = []
        for _ in range(2):
            async with client(b, node_id="a") as a:
                await meshed(a, b)
                boots.append(identity_of(a).boot_id)
                ports.append(b.peers[identity_of(a).node_id].port)
                assert ports[-1] == a.listen.port
            await until(lambda: not b.peers)
        assert boots[0] != boots[1]


def own_address_log_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the log lines in which a node reports having dialed itself.

    Nothing may be logged as a warning, because it is normal to give all nodes the same seeds.
    """
    assert not logged(caplog)
    return [line for record in caplog.records if "own address" in (line := record.getMessage())]


@pytest.mark.real_time
async def test_a_node_ignores_its_own_address_among_the_seeds(caplog: pytest.LogCaptureFixture) -> None:
    """PEER-3: This includes an alias, which the node recognizes only by receiving its own hello."""
    caplog.set_level(logging.INFO)
    port = free_port()
    async with client(f"127.0.0.1:{port}", f"localhost:{port}", node_id="a", port=port) as a:  # noqa: SIM117 (reads in the order it happens)
        async with client(a, node_id="b") as b:
            await meshed(a, b)
            await until(lambda: bool(own_address_log_lines(caplog)))
            assert set(a.peers) == {"b"}
            assert list(address_book_of(a).seeds) == [Address("localhost", port)]
    assert own_address_log_lines(caplog) == [f"localhost:{port} is this node's own address"]


async def test_a_node_recognises_itself_behind_a_forwarded_port(caplog: pytest.LogCaptureFixture) -> None:
    """PEER-3: The socket addresses do not match, but the node recognizes its own hello."""
    caplog.set_level(logging.INFO)
    async with Listener() as forwarder, client(forwarder.address, node_id="a") as a:
        outside = await forwarder.next()
        reader, writer = await asyncio.open_connection(*a.listen)
        writer.write(await outside.reader.read(1 << 16))
        outside.send(await reader.read(1 << 16))
        await until(lambda: Address("127.0.0.1", forwarder.port) in address_book_of(a)._own)
        assert address_book_of(a).next_due() is None
        writer.close()
    assert own_address_log_lines(caplog) == [f"{forwarder.address} is this node's own address"]


@pytest.mark.real_time
async def test_two_names_for_one_node_give_one_connection() -> None:
    """PEER-7: The newer connection of a lane is kept, and neither name is dialed again."""
    async with client(node_id="a") as a:
        port = a.listen.port
        async with client(f"127.0.0.1:{port}", f"localhost:{port}", node_id="b") as b:
            await meshed(a, b)
            await until(lambda: all(who == "a" for who in address_book_of(b)._seeds.values()))
            await until(lambda: address_book_of(b).next_due() is None)
            await a.spawn(Echo, name="echo")
            assert await b.ref("echo", node="a").ask(1) == 1
            assert len(routes_of(b).dialed) == 1
            await until(lambda: len(routes_of(a).accepted) == 1)


@pytest.mark.real_time
@pytest.mark.needs("ipv6")
async def test_ipv6_addresses_go_in_brackets() -> None:
    """PEER-4."""
    async with client(host="[::1]", node_id="a") as a, client(f"[::1]:{a.listen.port}", host="::1") as b:
        assert b.node_id == f"::1:{b.listen.port}"
        await meshed(a, b)
        assert str(b.peers[identity_of(a).node_id]) == f"[::1]:{a.listen.port}"


@pytest.mark.real_time
async def test_a_wildcard_host_is_dialed_where_its_connection_came_from() -> None:
    """PEER-4: The default node id does not contain 0.0.0.0, which would be the same on every machine."""
    async with client(node_id="a") as a, client(a, host="0.0.0.0") as b, client(a, host="") as c:
        await meshed(a, b, c)
        assert a.peers[identity_of(b).node_id] == Address("127.0.0.1", b.listen.port)
        assert "0.0.0.0" not in identity_of(b).node_id
        assert identity_of(b).node_id.endswith(f":{b.listen.port}")
        assert identity_of(b).node_id != identity_of(c).node_id


async def test_other_nodes_dial_the_advertised_address() -> None:
    """LAUNCH-3, PEER-4 (conformance D-01)"""
    async with Listener() as listener, client(advertise=listener.address) as a:
        assert a.node_id == listener.address
        async with client(a, node_id="b") as b:
            await until(lambda: dict(address_book_of(b).known()))
            assert dict(address_book_of(b).known()) == {a.node_id: Address("127.0.0.1", listener.port)}
        async with peer_of(a, greet=False) as peer:
            hello = await peer.greet()
            assert hello.payload["address"] == listener.address

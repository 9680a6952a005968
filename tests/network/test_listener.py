"""`Listener`: how it accepts connections, and its errors when it cannot."""

import asyncio
import contextlib
import errno
import math
import os
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from casty import DistributedActorSystem, StorageError
from casty.base._protocol import PENDING_HELLOS_MAX
from casty.network import listener as listener_module
from casty.network.connection import Connection
from casty.network.listener import Listener
from casty.node.address import Address
from tests.cluster.harness import client, meshed, until, within
from tests.network.inside import mesh_of, routes_of
from tests.network.unreachable import fake_dns
from tests.support.peers import peer_of
from tests.support.tls import authority

pytestmark = pytest.mark.event_loops


@contextlib.asynccontextmanager
async def idle_connections(address: tuple[str, int], count: int) -> AsyncIterator[list[asyncio.StreamReader]]:
    """Open `count` connections that never send anything, and yield their readers."""
    pairs = [await asyncio.open_connection(*address) for _ in range(count)]
    try:
        yield [reader for reader, _ in pairs]
    finally:
        for _, writer in pairs:
            writer.close()


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("name", "resolved", "warns"),
    [
        ("node1", ["127.0.0.1"], True),
        ("node1", ["127.0.0.1", "::1"], True),
        ("node1", ["127.0.0.1", "192.0.2.1"], False),
        ("localhost", ["127.0.0.1"], False),
    ],
)
async def test_a_name_that_resolves_only_to_loopback_causes_a_warning(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    name: str,
    resolved: list[str],
    warns: bool,
) -> None:
    """Debian maps a machine's own name to a loopback address, which other machines cannot reach."""
    fake_dns(monkeypatch, name, *resolved)
    async with client(host=name):
        assert (f"{name} resolves to 127.0.0.1" in caplog.text) == warns


async def test_a_name_with_two_addresses_has_one_port() -> None:
    """A node listens on the same port at every address of its host name, since peers may use any."""
    async with client(node_id="a", host="localhost") as a:
        assert a.listen.host == "localhost"
        hosts = {
            str(host[4][0]) for host in socket.getaddrinfo("localhost", a.listen.port, type=socket.SOCK_STREAM)
        }
        reached = 0
        for host in hosts:
            with contextlib.suppress(OSError):  # the name may resolve to ::1 with IPv6 disabled
                _, writer = await asyncio.open_connection(host, a.listen.port)
                writer.close()
                reached += 1
        listener = mesh_of(a).listener
        assert listener is not None
        assert reached == len(listener._sockets) > 0


@pytest.mark.parametrize(
    "left", [0, 1, pytest.param(2, marks=pytest.mark.needs("loopback"))], ids=["none", "IPv4", "both"]
)
async def test_addresses_of_other_machines_are_skipped(left: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Listening succeeds if at least one of the host name's addresses belongs to this machine."""
    hosts = ["127.0.0.1", "127.0.0.2"][:left] + ["203.0.113.1", "203.0.113.2"][left:]
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in hosts]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    if left == 0:
        with pytest.raises(OSError, match=r"cannot listen on 203\.0\.113\.2:0: \w") as raised:
            await client(node_id="a").serve()
        assert raised.value.errno == errno.EADDRNOTAVAIL
        return
    async with client(node_id="a") as a:
        for host in hosts[:left]:
            _, writer = await asyncio.open_connection(host, a.listen.port)
            writer.close()


@pytest.mark.parametrize("collisions", [3, math.inf])
async def test_port_zero_looks_for_a_port_that_is_free_on_every_address(
    collisions: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The port chosen for a host's first address may be in use on its second. The node then tries others."""
    second = "203.0.113.1"
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in ("127.0.0.1", second)]
    bind = socket.socket.bind
    taken: list[int] = []

    def bind_or_collide(sock: socket.socket, address: tuple[str, int]) -> None:
        host, port = address
        if host == second and len(taken) < collisions:
            taken.append(port)
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        bind(sock, address)

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(socket.socket, "bind", bind_or_collide)
    if collisions == math.inf:
        reason = os.strerror(errno.EADDRINUSE).lower()
        with pytest.raises(OSError, match=rf"cannot listen on 203\.0\.113\.1:\d+: {reason}"):
            await client(node_id="a").serve()
        return
    async with client(node_id="a") as a:
        assert len(taken) == collisions
        _, writer = await asyncio.open_connection("127.0.0.1", a.listen.port)
        writer.close()


async def test_ipv6_address_is_skipped_if_the_kernel_lacks_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host name often resolves to `::1` even where no IPv6 socket can be created."""
    found = [
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", 0, 0, 0)),
        (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0)),
    ]
    initialize = socket.socket.__init__

    def without_ipv6(sock: socket.socket, family: int = -1, *arguments: Any, **options: Any) -> None:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        initialize(sock, family, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(socket.socket, "__init__", without_ipv6)
    async with client(node_id="a") as a, peer_of(a) as peer:
        assert await peer.ask("nobody", 1)


@pytest.mark.platforms("linux", "darwin", reason="on Windows, the second bind already fails")
async def test_the_second_listener_on_a_port_gets_an_error_with_the_address() -> None:
    """Two sockets can bind one port, so the conflict may show only when the second starts listening."""
    one, two = (
        Listener(_no_connection, mesh_of(client(node_id="a")).admission, tls=None, tls_seconds=1)
        for _ in range(2)
    )
    address = await one.listen(Address("127.0.0.1", 0))
    await two.listen(address)
    one.start()
    with pytest.raises(OSError, match=f"cannot listen on {address}: {os.strerror(errno.EADDRINUSE).lower()}"):
        two.start()
    for each in (one, two):
        await each.close()
        await each.close()


def _no_connection() -> Connection:
    raise AssertionError("no client connects")


async def test_both_ends_of_a_connection_send_small_frames_at_once() -> None:
    """PEER-10: Both ends set TCP_NODELAY, so a reply does not wait for the previous one to be acknowledged."""
    async with client(node_id="a") as a, client(a, node_id="b") as b:
        await until(lambda: routes_of(a).all() and routes_of(b).all())
        for connection in (*routes_of(a).all(), *routes_of(b).all()):
            assert connection._transport is not None
            end = connection._transport.get_extra_info("socket")
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY), connection


async def test_an_invalid_host_name_is_refused() -> None:
    """The error names both the host and the port."""
    with pytest.raises(OSError, match=r"cannot listen on a{70}:0: invalid host name: "):
        await client(node_id="a", host="a" * 70).serve()


async def test_a_connection_in_its_tls_handshake_counts_as_pending(tmp_path: Path) -> None:
    """An unfinished TLS handshake counts toward `pending_hellos_max`, like a missing hello."""
    async with client(node_id="a", tls=authority(tmp_path).issue("a")) as a:
        handshakes = mesh_of(a).admission.handshakes
        async with idle_connections(a.listen, PENDING_HELLOS_MAX + 3) as readers:
            for reader in readers[:3]:
                assert await within(reader.read()) == b""
            assert len(handshakes) == PENDING_HELLOS_MAX
        await until(lambda: not handshakes)
        assert not routes_of(a).all()


async def test_unfinished_connections_end_with_their_node(tmp_path: Path) -> None:
    """Shutdown leaves no task or socket behind, even for connections that never sent a hello."""
    for tls in (None, authority(tmp_path).issue("a")):
        async with client(node_id="a", tls=tls) as a:
            pairs = [await asyncio.open_connection(*a.listen) for _ in range(3)]
            listener = mesh_of(a).listener
            assert listener is not None
            await until(lambda: mesh_of(a).admission.handshakes)
            await within(a.shutdown())
            for reader, writer in pairs:
                with contextlib.suppress(ConnectionError):
                    assert await within(reader.read()) == b""
                writer.close()
            assert not listener._joining
        assert {task for task in asyncio.all_tasks() if task is not asyncio.current_task()} == set()


@pytest.mark.platforms("linux", "darwin", reason="the proactor event loop does not call socket.accept")
async def test_without_descriptors_the_listener_logs_one_line_and_pauses(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Repeated failures of `accept` are logged once, and waiting connections are accepted afterwards."""
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.01)
    plain = socket.socket.accept
    failures = 0

    def accept(listening: socket.socket) -> tuple[socket.socket, object]:
        nonlocal failures
        if failures < 5:
            failures += 1
            raise OSError(errno.EMFILE, "Too many open files")
        return plain(listening)

    async with client(node_id="a") as a:
        monkeypatch.setattr(socket.socket, "accept", accept)
        async with peer_of(a) as peer:
            assert await peer.ask("nobody", 1)
    assert failures == 5
    assert caplog.text.count("this node has paused accepting connections: [Errno 24] Too many open files") == 1


async def test_connections_are_rejected_while_only_reserved_descriptors_are_free(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The node closes new connections and logs one line, but keeps serving those that it has."""
    async with client(node_id="a") as a, peer_of(a) as earlier:
        with monkeypatch.context() as patch:
            patch.setattr("casty.base.native.descriptor_limit", lambda: listener_module.RESERVE_MIN)
            async with idle_connections(a.listen, 3) as readers:
                for reader in readers:
                    assert await within(reader.read()) == b""
            assert await earlier.ask("nobody", 1)
        async with peer_of(a, "later") as later:
            assert await later.ask("nobody", 1)
    assert caplog.text.count("is rejecting new connections") == 1


@pytest.mark.parametrize(
    ("limit", "most"),
    [(math.inf, math.inf), (64, 48), (1024, 896), (1 << 20, 917504)],
)
def test_connection_limit_reserves_an_eighth_of_the_file_descriptors(
    limit: float, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At least 16 file descriptors are always reserved for the log, snapshots and directories."""
    monkeypatch.setattr("casty.base.native.descriptor_limit", lambda: limit)
    assert listener_module.descriptors_for_connections() == most


@pytest.mark.platforms("linux", "darwin", reason="the proactor event loop does not call socket.accept")
async def test_closing_the_listener_cancels_its_accept_retry_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shutdown cancels the retry timer, which would otherwise use the closed socket."""
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.01)

    def accept(listening: socket.socket) -> tuple[socket.socket, object]:
        raise OSError(errno.ENFILE, "Too many open files in system")

    async with client(node_id="a") as a:
        monkeypatch.setattr(socket.socket, "accept", accept)
        async with idle_connections(a.listen, 1):
            listener = mesh_of(a).listener
            assert listener is not None
            await until(lambda: listener._retries)
            await a.shutdown()
            await asyncio.sleep(0.03)


@pytest.mark.real_time
async def test_nodes_connect_under_a_fake_file_system() -> None:
    """Nodes listen, dial and accept even if `os.fstat` rejects their sockets, as it does under pyfakefs."""
    with patch.object(os, "fstat", side_effect=OSError(errno.EBADF, "Bad file descriptor")):
        async with (
            DistributedActorSystem("127.0.0.1", 0) as seed,
            DistributedActorSystem("127.0.0.1", 0, [str(seed.listen)]) as other,
        ):
            await meshed(seed, other)


@pytest.mark.real_time
async def test_data_directory_on_a_fake_file_system_is_refused(tmp_path: Path) -> None:
    """pyfakefs replaces the name `os` in every module with an object of its own."""
    with patch("casty.base.disk.os", Mock(wraps=os)), pytest.raises(StorageError, match="omit persistence_dir"):
        await DistributedActorSystem("127.0.0.1", 0, persistence_dir=tmp_path).serve()

"""An endpoint loses nothing that had arrived when its socket fails."""

import asyncio
import socket
import struct
from typing import cast

import pytest

from conformance.harness.proxy.endpoint import Endpoint

pytestmark = pytest.mark.real_time


class Log:
    """An endpoint owner that records the callbacks it receives."""

    def __init__(self) -> None:
        self.told: list[object] = []

    def endpoint_open(self, endpoint: Endpoint) -> None:
        self.told.append("open")

    def endpoint_wanted(self, endpoint: Endpoint) -> None:
        self.told.append("wanted")

    def endpoint_data(self, endpoint: Endpoint, data: bytes) -> None:
        self.told.append(data)

    def endpoint_end(self, endpoint: Endpoint, how: str) -> None:
        self.told.append(how)

    def endpoint_flow(self, endpoint: Endpoint) -> None:
        self.told.append("flow")

    def endpoint_lost(self, endpoint: Endpoint) -> None:
        self.told.append("lost")


class Held:
    """A stub transport that only exposes its socket and records an abort."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.is_aborted = False

    def abort(self) -> None:
        self.is_aborted = True

    def get_extra_info(self, name: str) -> socket.socket:
        assert name == "socket"
        return self._sock


async def test_data_received_before_a_failed_write_is_still_delivered() -> None:
    log = Log()
    endpoint = Endpoint(log)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        endpoint.connection_made(cast("asyncio.Transport", Held(ours)))
        theirs.sendall(b"what was wrong")
        theirs.close()
        # asyncio makes this call after EPIPE, while the socket is still open.
        endpoint.connection_lost(BrokenPipeError())
    assert log.told == ["open", b"what was wrong", "reset", "lost"]
    assert (endpoint.is_lost, endpoint.is_open, endpoint.gone.is_set()) == (True, False, True)


async def test_closing_an_already_reset_connection_is_not_an_error() -> None:
    log = Log()
    endpoint = Endpoint(log)
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as server:
        await loop.create_connection(lambda: endpoint, *server.getsockname())
        theirs, _ = server.accept()
        theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        theirs.close()
        endpoint.end("fin")  # before the loop has seen the RST
        await endpoint.gone.wait()
    assert log.told[0] == "open"
    assert log.told[-1] == "lost"


async def test_connection_established_after_a_reset_is_aborted() -> None:
    log = Log()
    endpoint = Endpoint(log)
    endpoint.reset()
    with socket.socket() as sock:
        transport = Held(sock)
        endpoint.connection_made(cast("asyncio.Transport", transport))
        assert transport.is_aborted
        endpoint.connection_lost(None)
    assert log.told == ["lost", "lost"]


async def test_endpoint_reset_before_connecting_ignores_later_calls() -> None:
    log = Log()
    endpoint = Endpoint(log)
    endpoint.open()
    endpoint.reset()
    endpoint.open()
    endpoint.write(b"nobody")
    endpoint.end("fin")
    endpoint.close()
    assert log.told == ["wanted", "lost"]

"""`input_timeout`: input that has arrived counts, however late the suite looks at it."""

import asyncio
import socket
from random import Random

import pytest

from conformance.harness.peer.peer import Peer
from conformance.harness.timeout import input_timeout
from conformance.trace.store import Trace
from conformance.wire.message import encode

pytestmark = pytest.mark.real_time


async def test_hello_waiting_in_the_kernel_backlog_does_not_time_out() -> None:
    """The hello counts although the timeout is zero and the connection has not been accepted yet."""
    n1, n2 = (Peer(name, size=3, trace=Trace(), rng=Random(name), timeout=0) for name in ("n1", "n2"))
    host, port = (await n2.listen()).split(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(encode(n1.hello()).encode())
        try:
            await n2.dialled()
        finally:
            await n2.close()


async def test_silence_ends_in_a_timeout() -> None:
    with pytest.raises(TimeoutError):
        async with input_timeout(0):
            await asyncio.Event().wait()

"""The options of `DistributedActorSystem`: which values are refused."""

import asyncio
import errno
from typing import Any

import pytest

import casty
from casty.cluster import system as system_module
from tests.cluster.actors import Echo
from tests.cluster.harness import client


@pytest.mark.real_time
async def test_a_node_that_cannot_listen_raises_and_leaves_nothing_open() -> None:
    """The node raises the bind error, and stops the actors that were spawned before it started."""
    stopped = asyncio.Event()

    class Last(Echo):
        async def on_stop(self) -> None:
            stopped.set()

    async with client(node_id="a") as a:
        for start in ("serve", "__aenter__"):
            stopped.clear()
            other = client(node_id="b", port=a.listen.port)
            await other.spawn(Last)
            with pytest.raises(OSError, match=f"cannot listen on {a.listen}") as raised:
                await getattr(other, start)()
            assert raised.value.errno == errno.EADDRINUSE
            assert stopped.is_set()
            with pytest.raises(RuntimeError, match="already started"):
                await other.serve()


def test_invalid_options_are_refused_in_the_constructor() -> None:
    """The error gives the invalid value and what was expected."""
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"port": 65536}, "port must be 0 to 65535, not 65536"),
        ({"port": -1}, "port must be"),
        ({"seeds": ["x"]}, "host:port"),
        ({"seeds": ["::1:80"]}, r"needs brackets: write \[::1\]:80"),
        ({"advertise": "x:0"}, "not 'x:0'"),
        ({"node_id": ""}, "a node id must be 1 to 64"),
        ({"node_id": "a\n"}, "not 'a"),
        ({"node_id": "é"}, "a node id"),
        ({"node_id": "x" * 65}, "a node id"),
        ({"expected_cluster_size": 0}, "must be 1 to 64, not 0"),
        ({"heartbeat_interval": 1.0}, "more frequent than elections"),
        ({"max_frame_size": 65535}, "max_frame_size must be 65536 to 1,073,741,824 bytes"),
        ({"snapshot_every": 0}, "snapshot_every must be at least 1"),
        ({"scrub_rate": 0}, "scrub_rate must be at least 1 bytes a second"),
    ]
    for options, words in wrong:
        given: dict[str, Any] = {"host": "127.0.0.1", "port": 0, **options}
        with pytest.raises(ValueError, match=words):
            system_module.DistributedActorSystem(**given)


async def test_the_address_of_another_node_is_a_seed() -> None:
    async with casty.DistributedActorSystem("127.0.0.1", 0, expected_cluster_size=1) as first:
        await first.spawn(Echo, name="echo")
        async with casty.DistributedActorSystem("127.0.0.1", 0, [first.listen], member=False) as second:
            assert isinstance(await second.lookup("echo"), casty.RemoteRef)
        async with casty.connect([first.listen]) as connected:
            await connected.wait_ready(5)
        with pytest.raises(TypeError, match="seeds must be a collection of addresses"):
            casty.connect(first.listen)  # the list is missing

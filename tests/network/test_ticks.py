"""An exception in periodic work fails the node or client loudly."""

import asyncio

import pytest

import casty
from casty.errors import StorageError, SystemStoppedError
from tests.client.inside import client_parts
from tests.cluster.harness import node, within
from tests.network.inside import node_of


def broken() -> None:
    raise LookupError("a bug")


async def test_a_failing_tick_fails_the_node(caplog: pytest.LogCaptureFixture) -> None:
    """[ACTOR-35] The remaining callbacks still run."""
    live: list[bool] = []

    async def serve() -> None:
        async with node(node_id="a", size=1) as system:
            endpoint = node_of(system)
            endpoint.on_tick(broken)
            endpoint.on_tick(lambda: live.append(system.health().is_live))
            endpoint.loop.call_soon(endpoint.tick)
            await asyncio.Event().wait()

    with pytest.raises(StorageError, match=r"a periodic task failed.*a bug"):
        await within(serve())
    assert live[0] is False
    assert "in broken" in caplog.text


@pytest.mark.parametrize("work", ["tick", "connection check"])
async def test_failing_periodic_work_closes_the_client(
    work: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """[ACTOR-35] Both pending and later calls get the reason."""
    async with casty.connect(["127.0.0.1:9"]) as client:
        parts = client_parts(client)
        if work == "tick":
            parts.on_tick(broken)
            parts.loop.call_soon(parts.tick)
        else:
            monkeypatch.setattr(parts.leader.connections, "_check", broken)
            parts.loop.call_soon(parts.leader.connections.check)
        with pytest.raises(SystemStoppedError, match="a bug"):
            await client.ref("counter").ask(1)
        with pytest.raises(SystemStoppedError, match="a bug"):
            await within(client.wait_ready())
    assert "in broken" in caplog.text

"""A client survives the loss of the members that were handling its leases and messages."""

import asyncio

import pytest

from casty import Client, LeaseLostError, SystemStoppedError
from casty.remote.lookup import Search
from casty.testing import Cluster
from casty.types import Lease

pytestmark = pytest.mark.usefixtures("no_task_errors")


@pytest.mark.extended
async def test_lease_is_lost_when_a_diskless_cluster_restarts(cluster: Cluster) -> None:
    """The old holder must not renew or release the new lease, which has a higher token."""
    await cluster.start(1, persistence_dir=None)
    leases: list[Lease] = []

    async def hold(client: Client) -> None:
        async with client.lease("job", duration=60) as lease:
            leases.append(lease)
            await asyncio.sleep(200)

    first = asyncio.create_task(hold(cluster.connect()))
    await asyncio.sleep(1)
    await cluster.restart("n1")
    second = asyncio.create_task(hold(cluster.connect()))
    await asyncio.sleep(100)
    assert leases[0].token < leases[1].token
    assert [lease.is_held for lease in leases] == [False, True]
    with pytest.raises(LeaseLostError, match="another cluster"):
        await first
    await second


async def test_shutdown_during_lookup_logs_no_asyncio_error() -> None:
    """Shutdown fails a lookup and cancels the task awaiting it, which must not cause an asyncio
    error report.
    """
    loop = asyncio.get_running_loop()
    reported: list[object] = []
    loop.set_exception_handler(lambda loop, error: reported.append(error))
    Search("inbox", loop.create_future(), only_singleton=False).fail(
        SystemStoppedError("this node has shut down")
    )
    assert reported == []


async def test_messages_unsent_at_close_become_dead_letters(cluster: Cluster) -> None:
    """[ACTOR-67]"""
    await cluster.start(1)
    await cluster.kill("n1")
    async with cluster.connect() as client:
        for number in range(20):
            await client.ref("sink").send(number)
    assert client.dead_letter_count == 20

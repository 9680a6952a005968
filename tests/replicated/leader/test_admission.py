"""Full disks: the leader admits a transaction by the bytes that it adds."""

import asyncio
from collections.abc import Callable
from random import Random

import pytest

from casty import Client, DiskFullError
from casty.testing import Cluster
from tests.replicated.scripts import COUNT, NOTES, STOP, Context, Do, Scripted, do, echo, note

pytestmark = pytest.mark.slow

DISK_BYTES = 4_000_000
SIZE = 50_000


def put(size: int = SIZE) -> Do:
    return do(lambda self, ctx: self.rows.update(data=Random(ctx.time).randbytes(size)))


async def fill(cluster: Cluster, client: Client, message: Callable[[], Do] = put) -> int:
    """Write to new actors until compaction frees no more space, and return how many were stored."""
    for name in cluster.systems:
        cluster.resize_disk(name, DISK_BYTES)
    await asyncio.sleep(3)
    stored = refused = 0
    while refused < 6:
        try:
            await client.ref(f"it/{stored}", Scripted).ask(message())
        except DiskFullError:
            refused += 1
            await asyncio.sleep(13)
        else:
            stored += 1
            refused = 0
    return stored


async def test_full_disks_admit_transactions_that_add_no_bytes(cluster: Cluster, client: Client) -> None:
    """[ACTOR-72], [ACTOR-75], REQUEST-9: New clients are admitted too.

    A large reply counts as growth, and a lease does not.
    """
    assert await fill(cluster, client) > 10
    async with cluster.connect() as new:
        for growth in (put(2 * SIZE), echo(bytes(SIZE))):
            with pytest.raises(DiskFullError) as caught:
                await new.ref("it/0", Scripted).ask(growth)
            assert caught.value.effect == "no"
        await new.ref("it/0", Scripted).ask(put(SIZE - 1))
        async with new.lease("x", duration=1):
            await asyncio.sleep(5)
        assert await new.ref("it/0", Scripted).ask(COUNT) == 0
        for key in range(10):
            await new.ref(f"it/{key}", Scripted).ask(STOP)
        await asyncio.sleep(70)
        await new.ref("it/0", Scripted).ask(put())


async def test_timers_that_delete_data_free_up_space(cluster: Cluster, client: Client) -> None:
    """[ACTOR-72], REQUEST-9: The timers still fire after another program has taken 2% of each disk."""

    def cart(self: Scripted, ctx: Context) -> None:
        self.rows["content"] = bytes(20_000)
        ctx.send_after(400, STOP)

    await fill(cluster, client, lambda: do(cart))
    for name in cluster.systems:
        cluster.resize_disk(name, DISK_BYTES * 98 // 100)
    await asyncio.sleep(500)
    assert [key async for key in client.keys("it")] == []
    await client.ref("it/new", Scripted).ask(put())


async def test_stored_message_that_adds_bytes_waits_for_free_space(cluster: Cluster, client: Client) -> None:
    """[ACTOR-72], REPLICA-14: The waiting message is not dead-lettered, and does not block timers that add
    nothing.
    """

    @do
    def grow(self: Scripted, ctx: Context) -> None:
        self.rows["data"] = bytes(4 * SIZE)
        self.notes.append("grown")

    def start(self: Scripted, ctx: Context) -> None:
        ctx.send_after(600, grow)
        ctx.send_after(601, do(lambda self, ctx: ctx.ref("it/receiver").send(grow)))
        ctx.send_after(602, note("small"))

    ref, receiver = client.ref("it/waiting", Scripted), client.ref("it/receiver", Scripted)
    await ref.ask(do(start))
    await fill(cluster, client)
    await asyncio.sleep(620)
    assert (await ref.ask(NOTES), await receiver.ask(NOTES)) == (["small"], [])
    for name in cluster.systems:
        cluster.resize_disk(name, 2 * DISK_BYTES)
    await asyncio.sleep(10)
    assert (await ref.ask(NOTES), await receiver.ask(NOTES)) == (["small", "grown"], ["grown"])

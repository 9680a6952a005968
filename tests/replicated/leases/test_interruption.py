"""A lost lease raises `LeaseLostError` in its block, unless something else has cancelled the task too."""

import asyncio
from contextlib import suppress

import pytest

from casty import LeaseLostError

pytestmark = pytest.mark.extended


async def swallow_cancellation():
    """Leave the task's count of cancellations too high."""
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)


async def clean_up_slowly():
    try:
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(30)


async def clean_up_in_a_task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_up_slowly())


async def clean_up_in_gather():
    await asyncio.gather(clean_up_slowly())


@pytest.mark.parametrize("work", [clean_up_slowly, clean_up_in_a_task_group, clean_up_in_gather])
@pytest.mark.parametrize("cancel_at", [None, 0, 10], ids=["only lost", "cancelled first", "cancelled later"])
@pytest.mark.parametrize("has_swallowed", [False, True])
async def test_a_lost_lease_is_told_apart_from_a_cancellation(cluster, work, cancel_at, has_swallowed):
    """[ACTOR-51] A loop that catches `LeaseLostError` must neither end in silence nor ignore a shutdown."""
    system = await cluster.start(1)

    async def hold():
        async with system.lease("reports", duration=2):
            if has_swallowed:
                await swallow_cancellation()
            await work()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)
    await cluster.kill("n1")
    if cancel_at is not None:
        await asyncio.sleep(cancel_at)
        holder.cancel()
    with pytest.raises(LeaseLostError if cancel_at is None else asyncio.CancelledError):
        await holder


@pytest.mark.parametrize("has_swallowed", [False, True])
async def test_an_inner_lease_does_not_swallow_the_loss_of_an_outer_one(cluster, has_swallowed):
    """[ACTOR-51] The inner lease is lost while its block handles the outer one's cancellation."""
    system = await cluster.start(1)

    async def hold():
        async with system.lease("outer", duration=2):
            with suppress(LeaseLostError):
                async with system.lease("inner", duration=6):
                    if has_swallowed:
                        await swallow_cancellation()
                    await clean_up_slowly()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)
    await cluster.kill("n1")
    with pytest.raises(LeaseLostError, match="outer"):
        await holder

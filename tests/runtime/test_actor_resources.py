"""`Context.enter` keeps an async context manager open for the life of an actor instance."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest

from casty.actor import Actor, Context, Restart
from casty.errors import ActorStartError
from casty.system import ActorSystem
from casty.testing import Cluster, expect_failure


async def read(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise ConnectionError


@asynccontextmanager
async def connect(notes: list[str], name: str) -> AsyncGenerator[None]:
    task = asyncio.current_task()
    try:
        if name == "refused":
            raise ConnectionError
        await asyncio.sleep(1000 if name == "slow entry" else 0)
        async with asyncio.TaskGroup() as group:
            reader = group.create_task(read(10 if name == "lost" else 1000))
            yield
            reader.cancel()
        await asyncio.sleep(1000 if name == "slow exit" else 0)
        if name == "bad exit":
            raise ConnectionError
    finally:
        assert asyncio.current_task() is task
        notes.append(name)


class Client(Actor[str]):
    def __init__(self, notes: list[str], second: str) -> None:
        self.notes = notes
        self.second = second

    async def on_start(self) -> None:
        for name in ("first", self.second):
            await self.context.enter(connect(self.notes, name))

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        await asyncio.sleep(1000)

    async def on_stop(self) -> None:
        await asyncio.sleep(0.1)
        self.notes.append("saved")


@pytest.mark.parametrize("is_busy", [False, True])
@pytest.mark.parametrize("second", ["second", "bad exit", "slow exit"])
async def test_managers_exit_after_on_stop(
    system: ActorSystem, notes: list[str], second: str, is_busy: bool
) -> None:
    """[ACTOR-135] Managers exit newest first, even if one fails or hangs, or the actor is cancelled."""
    ref = await system.spawn(Client, notes, second)
    if is_busy:
        await ref.send("work")
    await system.stop(ref, timeout=1)
    assert notes == ["saved", second, "first"]


@pytest.mark.parametrize(("second", "error"), [("refused", ActorStartError), ("slow entry", TimeoutError)])
async def test_a_failed_start_leaves_nothing_open(
    system: ActorSystem, notes: list[str], second: str, error: type[Exception]
) -> None:
    """[ACTOR-16] [ACTOR-17] An actor that fails to start exits the context managers that it has entered."""
    with pytest.raises(error):
        await asyncio.wait_for(system.spawn(Client, notes, second), 1)
    assert notes == [second, "first"]


async def test_a_failed_task_group_fails_the_actor(system: ActorSystem, notes: list[str]) -> None:
    """[ACTOR-21] [ACTOR-46] A context manager that fails while it is open fails its actor."""
    ref = await system.spawn(Client, notes, "lost", supervision=Restart(times=1, within=100))
    with expect_failure(ExceptionGroup):
        assert "ConnectionError" in (await ref.terminated()).text
    assert notes == ["lost", "saved", "first"] * 2


@pytest.mark.extended
async def test_managers_exit_when_a_distributed_actor_loses_its_lease(
    cluster: Cluster, notes: list[str]
) -> None:
    """[ACTOR-135] A distributed actor's context managers do not outlive its instance."""

    class Room(Client):
        def __init__(self, key: str, lease: object) -> None:
            super().__init__(notes, "slow exit")

    caller = await cluster.start(1)
    host = await cluster.add_node(lambda system: system.distribute("client", Room))
    await caller.ref("client/1", Room).send("work")
    await asyncio.sleep(2)
    cluster.partition([host], ["n1"])
    await asyncio.sleep(10)
    assert notes == ["saved", "slow exit", "first"]


@pytest.mark.extended
async def test_shutdown_deadline_cancels_a_manager_that_hangs(cluster: Cluster, notes: list[str]) -> None:
    """[ACTOR-135] A context manager that never exits cannot block a shutdown."""

    class Patient(Client):
        stop_timeout = None

    await cluster.start(1, lambda system: system.spawn(Patient, notes, "slow exit"), shutdown_timeout=1)
    began = asyncio.get_running_loop().time()
    await cluster.stop("n1")
    assert asyncio.get_running_loop().time() - began < 60
    assert notes == ["saved", "slow exit", "first"]

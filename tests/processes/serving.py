"""Programs that run `serve()` and send themselves SIGTERM. The arguments name a program and an event loop."""

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from importlib import import_module

from casty import Actor, Context, DistributedActorSystem

type Hook = Callable[[], Awaitable[object]]


class Service(Actor[str]):
    def __init__(self, before_saving: Hook | None) -> None:
        self._before_saving = before_saving

    async def receive(self, msg: str, ctx: Context[str]) -> None:
        pass

    async def on_stop(self) -> None:
        if self._before_saving is not None:
            await self._before_saving()
        print("saved")


async def new_node(before_saving: Hook | None = None) -> DistributedActorSystem:
    system = DistributedActorSystem("127.0.0.1", 0)
    await system.spawn(Service, before_saving=before_saving)
    return system


def terminate_soon() -> None:
    """Send SIGTERM to this process once the current task is suspended."""
    asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGTERM)


async def terminate_and_hang() -> None:
    terminate_soon()
    await asyncio.Event().wait()


async def inside_block() -> None:
    try:
        async with await new_node() as system:
            terminate_soon()
            await system.serve()
            print("returned")
    finally:
        await asyncio.sleep(0)
        print("closed")


async def during_startup() -> None:
    system = await new_node()
    terminate_soon()
    await system.serve()
    print("returned")


async def background_task() -> None:
    async with await new_node() as system:
        serving = asyncio.create_task(system.serve())
        await terminate_and_hang()
        await serving


async def flush_when_cancelled() -> None:
    try:
        await asyncio.Event().wait()
    finally:
        for _ in range(100):
            await asyncio.sleep(0)
        print("flushed")


async def gathered() -> None:
    system = await new_node()
    await asyncio.gather(system.serve(), terminate_and_hang(), *(flush_when_cancelled() for _ in range(4)))


async def task_group() -> None:
    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            system = await new_node()
            group.create_task(system.serve())
        for _ in range(4):
            group.create_task(flush_when_cancelled())
        terminate_soon()


async def two_nodes() -> None:
    """The main task's node stops well before the other one."""
    fast = await new_node()

    async def outlast_fast_node() -> None:
        await fast.shutdown()
        for _ in range(100):
            await asyncio.sleep(0)

    slow = await new_node(outlast_fast_node)
    serving = asyncio.create_task(slow.serve())
    terminate_soon()
    await fast.serve()
    print("returned", serving.done())


async def second_signal() -> None:
    async with await new_node(terminate_and_hang) as system:
        terminate_soon()
        await system.serve()


async def block_alone() -> None:
    async with await new_node():
        await terminate_and_hang()


async def own_handler() -> None:
    async with await new_node() as system:
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, lambda: asyncio.create_task(system.shutdown()))
        terminate_soon()
        await system.serve()
        print("returned")


async def after_shutdown() -> None:
    async with await new_node() as system:
        await asyncio.gather(system.serve(), system.shutdown())
        await system.serve()
    print("default" if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL else "handled")


async def other_thread() -> None:
    await asyncio.to_thread(asyncio.run, after_shutdown())


async def reinstalled_handler() -> None:
    async with await new_node() as system:
        serving = asyncio.create_task(system.serve())
        await asyncio.sleep(0)
        previous = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    await serving
    assert signal.signal(signal.SIGTERM, previous) is signal.SIG_IGN
    await terminate_and_hang()


async def forked_child() -> None:
    async with await new_node() as system:
        serving = asyncio.create_task(system.serve())
        await asyncio.sleep(0)
        child = os.fork()
        if child == 0:
            signal.alarm(20)
            while True:
                signal.pause()
        os.kill(child, signal.SIGTERM)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        print(signal.Signals(os.WTERMSIG(status)).name)
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
        await system.spawn(Service, before_saving=None)  # fails if the parent is shutting down
    await serving


if __name__ == "__main__":
    program, event_loop = sys.argv[1:]
    import_module(event_loop).run(globals()[program]())

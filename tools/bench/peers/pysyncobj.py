"""The benchmark adapter for PySyncObj, a Raft library that keeps its log in memory here."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from pysyncobj import SyncObj, replicated

from bench.worker import Cluster, Options, Worker, free_ports, start_worker


class Store(SyncObj):
    """A replicated key-value store."""

    def __init__(self, own: str, others: list[str]) -> None:
        super().__init__(own, others)
        self.state: dict[str, str] = {}

    @replicated
    def put(self, key: str, value: str) -> None:
        self.state[key] = value


@asynccontextmanager
async def log(options: Options) -> AsyncIterator[Cluster]:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(options["nodes"])]
    async with AsyncExitStack() as stack:
        members = []
        for own in addresses:
            others = [each for each in addresses if each != own]
            member = await start_worker("pysyncobj", "member", options, own=own, others=others)
            members.append(await stack.enter_async_context(member))
        yield Cluster(members)


@asynccontextmanager
async def member(options: Options, own: str, others: list[str]) -> AsyncIterator[Worker]:
    store = Store(own, others)
    loop = asyncio.get_running_loop()
    key = options["command"]["key"]
    value = options["command"]["value"]

    async def append(count: int) -> None:
        for _ in range(count):
            failed = 1
            while failed:  # there may be no leader for a moment on a busy machine
                done: asyncio.Future[int] = loop.create_future()

                def on_done(_: object, error: int, done: asyncio.Future[int] = done) -> None:
                    loop.call_soon_threadsafe(done.set_result, error)

                store.put(key, value, callback=on_done)
                failed = await done

    yield Worker(
        {"append": append}, own, role="leader", is_leader=lambda: store._isReady() and store._isLeader()
    )
    store.destroy()

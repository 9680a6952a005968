"""The benchmark adapter for Pykka, which runs each actor in a thread."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pykka

from bench.worker import Options, Worker


class Counter(pykka.ThreadingActor):
    """An actor that counts non-negative messages, and replies with the count."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    def on_receive(self, message: int) -> int:
        self.count += message >= 0
        return self.count


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    counter = Counter.start()

    async def send(count: int) -> None:
        for number in range(count):
            counter.tell(number)
        counter.ask(-1)

    async def ask(count: int) -> None:
        for _ in range(count):
            counter.ask(-1)

    async def spawn(count: int) -> None:
        for _ in range(count):
            fresh = Counter.start()
            fresh.ask(-1)
            fresh.stop()

    yield Worker({"send": send, "ask": ask, "spawn": spawn})
    counter.stop()

"""Thespian: actors run in the call that sends to them, or in processes."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from thespian.actors import Actor, ActorExitRequest, ActorSystem
from thespian.system.transport.IPBase import IPActorAddress

from bench.worker import TIMEOUT_SECONDS, Options, Worker, free_ports


class Counter(Actor):
    """Counts its messages. Replies with the count to a negative number, and with its process id to a text."""

    def __init__(self) -> None:
        self.count = 0

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 - the name that Thespian calls
        if isinstance(message, str):
            self.send(sender, os.getpid())
        elif isinstance(message, int):
            if message < 0:
                self.send(sender, self.count)
            else:
                self.count += 1


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    system = ActorSystem("simpleSystemBase")
    counter = system.createActor(Counter)

    async def send(count: int) -> None:
        for number in range(count):
            system.tell(counter, number)
        system.ask(counter, -1)

    async def ask(count: int) -> None:
        for _ in range(count):
            system.ask(counter, -1)

    async def spawn(count: int) -> None:
        for _ in range(count):
            fresh = system.createActor(Counter)
            system.ask(fresh, -1)
            system.tell(fresh, ActorExitRequest())

    yield Worker({"send": send, "ask": ask, "spawn": spawn})
    system.shutdown()


@asynccontextmanager
async def remote(options: Options) -> AsyncIterator[Worker]:
    # Thespian listens on all interfaces. This keeps it and its processes on the loopback interface.
    os.environ["THESPIAN_BASE_IPADDR"] = "127.0.0.1"
    IPActorAddress.bindArgs = property(lambda address: (address.sockname,))
    loop = asyncio.get_running_loop()
    system = ActorSystem("multiprocTCPBase", {"Admin Port": free_ports(1)[0]})
    try:
        counter = system.createActor(Counter)
        waiting: deque[asyncio.Future[Any]] = deque()

        def listen() -> None:
            """Receives the next answer. The answers of one actor come in the order of the questions."""
            waiting.popleft().set_result(system.listen(TIMEOUT_SECONDS))
            if waiting:
                loop.call_soon(listen)

        async def ask(count: int) -> None:
            for _ in range(count):
                done = loop.create_future()
                system.tell(counter, -1)
                waiting.append(done)
                if len(waiting) == 1:
                    loop.call_soon(listen)
                await done

        yield Worker({"ask": ask}, others={"server": [system.ask(counter, "who")]})
    finally:
        system.shutdown()

"""Casty with a metrics collector enabled, to measure its overhead."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.peers import casty
from bench.worker import Options, Worker
from casty import ActorSystem
from casty.metrics import Collector


@asynccontextmanager
async def local(options: Options) -> AsyncIterator[Worker]:
    async with ActorSystem() as system:
        Collector(system)
        counter = await system.spawn(casty.Counter)
        yield Worker({"send": casty.sending(counter), "ask": casty.asking(counter)})

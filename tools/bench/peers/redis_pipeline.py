"""The benchmark adapter for redis-py, if the publisher collects each batch in a pipeline."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.peers import redis_py
from bench.worker import Options, Worker


@asynccontextmanager
async def topics(options: Options) -> AsyncIterator[Worker]:
    async with redis_py.topics(options, is_pipelined=True) as worker:
        yield worker
